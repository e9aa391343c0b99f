//! A recipe for a Lambda function behind a queue, whose mapping must have `ReportBatchItemFailures`. The test `aws_recipes` runs it.

use std::collections::HashSet;

use inbox::postgres::{PostgresInbox, PostgresTx, sqlx};
use inbox::sqs::{ID_HEADER, read_lambda_record};
use inbox::{BoxError, IdSource, Inbox, Message};
use serde_json::{Value, json};

pub(crate) async fn function(inbox: &Inbox<PostgresInbox>, event: Value) -> Result<Value, BoxError> {
    let (mut failures, mut stopped_groups) = (Vec::new(), HashSet::new());
    for record in event["Records"].as_array().ok_or("the event is not from SQS")? {
        let attributes = &record["attributes"];
        let is_fifo = attributes["SequenceNumber"].is_string();
        let group = attributes["MessageGroupId"].as_str().filter(|_| is_fifo);
        let result = match group {
            Some(group) if stopped_groups.contains(group) => Err("an earlier one of its group has failed".into()),
            _ => process(inbox, record).await,
        };
        if let Err(error) = result {
            eprintln!("the message {} returns to the queue: {error:#}", record["messageId"]);
            stopped_groups.extend(group);
            failures.push(json!({"itemIdentifier": record["messageId"]}));
        }
    }
    Ok(json!({"batchItemFailures": failures}))
}

async fn process(inbox: &Inbox<PostgresInbox>, record: &Value) -> Result<(), BoxError> {
    let message = read_lambda_record(record, &IdSource::header(ID_HEADER))?;
    let outcome = inbox.process(message.id, async |tx| handle(tx, &message).await).await?;
    if !outcome.may_acknowledge() {
        return Err("another function is processing it".into());
    }
    Ok(())
}

async fn handle(tx: &mut PostgresTx, message: &Message) -> Result<(), BoxError> {
    let insert = sqlx::query("INSERT INTO documents (content) VALUES ($1)");
    insert.bind(&message.payload).execute(&mut **tx).await?;
    Ok(())
}
