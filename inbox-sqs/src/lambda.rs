//! [`read_lambda_record`] converts a record of an AWS Lambda SQS event to an inbox message.

use aws_sdk_sqs::primitives::Blob;
use aws_sdk_sqs::types::{self, MessageAttributeValue};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use inbox_consumer::IdSource;
use inbox_core::{Message, Result};
use serde_json::Value;

use crate::delivery::convert::{BodyFormat, Delivery};
use crate::error::invalid;
use crate::message::system_attributes::SystemAttributes;

const ADVICE: &str = "pass an unchanged element of `Records`, from an event of SQS";

/// Converts one element of `Records` in an AWS Lambda SQS event to a message.
///
/// The message has the same id, payload, subject, key and headers as it would from an [`Sqs`](crate::Sqs) broker with
/// default settings. SQS system attributes are not copied to headers; read them from the record's `attributes`. An SNS
/// subscription must use raw message delivery. See `examples/aws/lambda.rs` for a complete function.
///
/// ```
/// use inbox_consumer::IdSource;
/// use inbox_sqs::{ID_HEADER, read_lambda_record};
///
/// let record = serde_json::json!({
///     "messageId": "6f1c2a52-90be-4d0a-8c55-3e7b1d04a9f1",
///     "eventSourceARN": "arn:aws:sqs:eu-west-1:123456789012:billing",
///     "body": "250",
///     "messageAttributes": {"Message-Id": {"dataType": "String", "stringValue": "order-17"}},
/// });
/// let message = read_lambda_record(&record, &IdSource::header(ID_HEADER))?;
/// assert_eq!(message.original_id, "order-17");
/// # Ok::<_, inbox_core::Error>(())
/// ```
///
/// # Errors
///
/// Returns [`ErrorKind::InvalidInput`](inbox_core::ErrorKind::InvalidInput) if `record` is not an SQS record, if the
/// message cannot be decoded, or if `ids` finds no id.
pub fn read_lambda_record(record: &Value, ids: &IdSource) -> Result<Message> {
    let queue = text(record, "eventSourceARN")?.rsplit(':').next().unwrap_or_default();
    let mut message = types::Message::builder()
        .message_id(text(record, "messageId")?)
        .body(text(record, "body")?);
    for (name, value) in record["attributes"].as_object().into_iter().flatten() {
        if let Some(value) = value.as_str() {
            message = message.attributes(name.as_str().into(), value);
        }
    }
    for (name, value) in record["messageAttributes"].as_object().into_iter().flatten() {
        let malformed = || invalid(format!("the record's attribute {name:?} is malformed; {ADVICE}"));
        message = message.message_attributes(name, attribute(value).ok_or_else(malformed)?);
    }
    let delivery = Delivery {
        message: message.build(),
        receipt: (),
    };
    let fetched = delivery.convert(queue, BodyFormat::Raw, SystemAttributes::Hidden, ids);
    fetched.invalid.map_or(Ok(fetched.message), Err)
}

fn text<'r>(record: &'r Value, field: &str) -> Result<&'r str> {
    let missing = || invalid(format!("the record has no text field `{field}`; {ADVICE}"));
    record[field].as_str().ok_or_else(missing)
}

fn attribute(json: &Value) -> Option<MessageAttributeValue> {
    let attribute = MessageAttributeValue::builder().data_type(json["dataType"].as_str()?);
    let attribute = match json["stringValue"].as_str() {
        Some(text) => attribute.string_value(text),
        None => attribute.binary_value(Blob::new(BASE64_STANDARD.decode(json["binaryValue"].as_str()?).ok()?)),
    };
    attribute.build().ok()
}
