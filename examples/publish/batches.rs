//! Publishes to Kafka, RabbitMQ or SQS, through the library's [`Publisher`].

use std::collections::HashMap;
use std::time::Duration;

use inbox::{BoxError, Error, Message, MessageId, NewMessage, Publisher};
use serde::Deserialize;

use crate::support::{NUMBER_HEADER, SUBJECT_HEADER, input};
use crate::{Args, Delivery, UNCONFIRMED};

/// How often a batch is sent again, for example while a cluster elects a leader.
const REPETITIONS: u32 = 3;

#[derive(Deserialize)]
struct Order {
    customer_id: String,
}

pub(crate) async fn publish(publisher: impl Publisher, args: &Args) -> Result<(), BoxError> {
    let mut numbers = HashMap::new();
    let mut lines = input::read(args.input.as_deref(), |delivery: Delivery| {
        Ok((delivery.number, message(delivery, &args.stream, &mut numbers)?))
    })?
    .peekable();
    let (mut confirmed, mut outcome) = (0, Ok(()));
    while outcome.is_ok() && lines.peek().is_some() {
        // The lines before a bad one are still published.
        let mut batch = Vec::new();
        outcome = lines
            .by_ref()
            .take(UNCONFIRMED)
            .try_for_each(|line| line.map(|line| batch.push(line)));
        let messages: Vec<&Message> = batch.iter().map(|(_, message)| message).collect();
        let results = send(&publisher, &messages).await;
        confirmed += results.iter().flatten().count();
        if let Some(((line, _), Err(error))) = batch.iter().zip(results).find(|(_, result)| result.is_err()) {
            outcome = Err(format!("line {line}: {error:#}").into());
        }
    }
    println!("{confirmed} published");
    outcome
}

/// Sends all messages again if one is not confirmed. Consumers skip the duplicates.
async fn send(publisher: &impl Publisher, messages: &[&Message]) -> Vec<inbox::Result<()>> {
    let mut results = publisher.publish(messages).await;
    for _ in 0..REPETITIONS {
        if results
            .iter()
            .any(|result| result.as_ref().is_err_and(Error::is_retryable))
        {
            tokio::time::sleep(Duration::from_secs(1)).await;
            results = publisher.publish(messages).await;
        }
    }
    results
}

fn message(delivery: Delivery, stream: &str, numbers: &mut HashMap<MessageId, usize>) -> Result<Message, BoxError> {
    let mut message = NewMessage::new(delivery.id()?, delivery.payload.get())?
        .subject(stream)
        .message;
    let next = numbers.len() + 1;
    let number = numbers.entry(message.id).or_insert(next);
    message.headers.push(SUBJECT_HEADER, delivery.subject);
    message.headers.push(NUMBER_HEADER, number.to_string());
    if let Ok(Order { customer_id }) = serde_json::from_slice(&message.payload) {
        message.headers.push(Message::KEY_HEADER, customer_id);
    }
    for (name, value) in delivery.headers {
        message.headers.push(name, value);
    }
    Ok(message)
}
