//! A recipe for a queue that gets the notifications of uploads to S3. The test `aws_recipes` runs it.

use inbox::postgres::{PostgresTx, sqlx};
use inbox::{BoxError, IdSource, Json, MessageId, Route, Routes};
use serde_json::Value;

pub(crate) fn ids() -> IdSource {
    IdSource::from_fn(|message| -> Result<MessageId, BoxError> {
        let event: Value = serde_json::from_slice(&message.payload)?;
        if event["Event"] == "s3:TestEvent" {
            return Ok(MessageId::from_parts([&message.payload])?);
        }
        let Some([record]) = event["Records"].as_array().map(Vec::as_slice) else {
            return Err("the notification does not have exactly one record".into());
        };
        let mut parts = Vec::new();
        for field in [
            "/eventName",
            "/s3/bucket/name",
            "/s3/object/key",
            "/s3/object/sequencer",
        ] {
            let part = record.pointer(field).and_then(Value::as_str);
            parts.push(part.ok_or_else(|| format!("the record lacks {field}"))?);
        }
        Ok(MessageId::from_parts(parts)?)
    })
}

pub(crate) fn routes() -> Routes<PostgresTx> {
    Routes::new(())
        .ignore(Route::json_field("Event", "s3:TestEvent"))
        .on(Route::json_field("/Records/0/eventSource", "aws:s3"), uploaded)
}

async fn uploaded(tx: &mut PostgresTx, Json(event): Json<Value>) -> Result<(), BoxError> {
    for record in event["Records"].as_array().into_iter().flatten() {
        // The key is encoded as in a web form, so a space is a plus sign.
        let key = record["s3"]["object"]["key"].as_str();
        let insert = sqlx::query("INSERT INTO uploads (encoded_key) VALUES ($1)");
        insert.bind(key).execute(&mut **tx).await?;
    }
    Ok(())
}
