//! Converts between AMQP properties and [`Headers`]. We expose properties as headers because every store preserves
//! headers across retries.

use std::borrow::Cow;
use std::collections::BTreeMap;

use inbox_core::{Headers, Message, Result};
use lapin::BasicProperties;
use lapin::types::{AMQPValue, FieldTable, ShortString, is_sendable_short_string};
use serde_json::Value;

use crate::error::short_string;

/// The header that holds the AMQP `message_id` property.
pub const MESSAGE_ID_HEADER: &str = "Amqp-Message-Id";

/// The header that holds the name of the exchange that a message was published to. Absent for the default exchange.
pub const EXCHANGE_HEADER: &str = "Amqp-Exchange";

const USER_ID_HEADER: &str = "Amqp-User-Id";
const TIMESTAMP_HEADER: &str = "Amqp-Timestamp";

/// The header in which a quorum queue reports the earlier deliveries that count toward its delivery limit.
const DELIVERY_COUNT_HEADER: &str = "x-delivery-count";

/// The header in which a quorum queue reports all earlier deliveries, since RabbitMQ 4.3. From that version, the
/// delivery limit ignores some of them, such as those to a consumer whose node went down.
const ACQUIRED_COUNT_HEADER: &str = "x-acquired-count";

/// The `delivery_mode` value that makes a classic queue write the message to disk.
pub(crate) const PERSISTENT: u8 = 2;

type Get = fn(&BasicProperties) -> &Option<ShortString>;
type Set = fn(BasicProperties, ShortString) -> BasicProperties;

/// The string properties that the application can both read and set through headers: header name, getter and setter.
const STRING_PROPERTIES: [(&str, Get, Set); 6] = [
    ("Amqp-App-Id", BasicProperties::app_id, BasicProperties::with_app_id),
    (
        "Amqp-Content-Encoding",
        BasicProperties::content_encoding,
        BasicProperties::with_content_encoding,
    ),
    (
        "Amqp-Content-Type",
        BasicProperties::content_type,
        BasicProperties::with_content_type,
    ),
    (
        "Amqp-Correlation-Id",
        BasicProperties::correlation_id,
        BasicProperties::with_correlation_id,
    ),
    (
        "Amqp-Reply-To",
        BasicProperties::reply_to,
        BasicProperties::with_reply_to,
    ),
    ("Amqp-Type", BasicProperties::kind, BasicProperties::with_type),
];

/// Returns whether `name` is reserved for an AMQP property or for server metadata. Ordinary headers with such a name
/// are dropped when consuming and publishing, so that they cannot spoof those values.
fn is_reserved(name: &str) -> bool {
    let others = [
        MESSAGE_ID_HEADER,
        EXCHANGE_HEADER,
        USER_ID_HEADER,
        TIMESTAMP_HEADER,
        DELIVERY_COUNT_HEADER,
        ACQUIRED_COUNT_HEADER,
    ];
    let mut reserved = STRING_PROPERTIES.iter().map(|(name, ..)| name).chain(&others);
    reserved.any(|reserved| reserved.eq_ignore_ascii_case(name))
}

/// Returns how many times a quorum queue delivered the message before.
///
/// A producer that forwards messages may have copied the header that this server does not set. We take the higher
/// count, because a stale low one would hide a message that keeps crashing the process.
pub(crate) fn earlier_deliveries(properties: &BasicProperties) -> Option<u32> {
    delivery_count(properties).max(count(properties, ACQUIRED_COUNT_HEADER))
}

/// Returns how many earlier deliveries count toward a quorum queue's delivery limit.
pub(crate) fn delivery_count(properties: &BasicProperties) -> Option<u32> {
    count(properties, DELIVERY_COUNT_HEADER)
}

fn count(properties: &BasicProperties, header: &str) -> Option<u32> {
    let count = properties.headers().as_ref()?.inner().get(header)?;
    to_json(count).as_u64()?.try_into().ok()
}

pub(crate) fn to_headers(properties: &BasicProperties) -> Headers {
    let mut headers = Headers::new();
    let own = [
        (MESSAGE_ID_HEADER, properties.message_id()),
        (USER_ID_HEADER, properties.user_id()),
    ];
    for (name, value) in own
        .into_iter()
        .chain(STRING_PROPERTIES.map(|(name, get, _)| (name, get(properties))))
    {
        if let Some(value) = value {
            headers.append(name, value.as_str().as_bytes());
        }
    }
    if let Some(seconds) = properties.timestamp() {
        headers.push(TIMESTAMP_HEADER, seconds.to_string());
    }
    let table = properties.headers().iter().flatten();
    for (name, value) in table.filter(|(name, _)| !is_reserved(name.as_str())) {
        push_header(&mut headers, name.as_str(), value);
    }
    headers
}

pub(crate) fn push_header(headers: &mut Headers, name: &str, value: &AMQPValue) {
    let values = match value {
        AMQPValue::FieldArray(values) => values.as_slice(),
        value => std::slice::from_ref(value),
    };
    for value in values {
        headers.append(name, &to_bytes(value));
    }
}

fn to_bytes(value: &AMQPValue) -> Cow<'_, [u8]> {
    match value {
        AMQPValue::LongString(text) => text.as_bytes().into(),
        AMQPValue::ByteArray(bytes) => bytes.as_slice().into(),
        value => Cow::Owned(match to_json(value) {
            // Use an empty value rather than "null". If the application reads message ids from this header, "null"
            // would be a valid id, and all messages with a null header would count as duplicates of each other.
            Value::Null => Vec::new(),
            Value::String(text) => text.into(),
            json => json.to_string().into(),
        }),
    }
}

fn to_json(value: &AMQPValue) -> Value {
    match value {
        AMQPValue::Void => Value::Null,
        AMQPValue::Boolean(value) => (*value).into(),
        AMQPValue::ShortShortInt(number) => (*number).into(),
        AMQPValue::ShortShortUInt(number) => (*number).into(),
        AMQPValue::ShortInt(number) => (*number).into(),
        AMQPValue::ShortUInt(number) => (*number).into(),
        AMQPValue::LongInt(number) => (*number).into(),
        AMQPValue::LongUInt(number) => (*number).into(),
        AMQPValue::LongLongInt(number) => (*number).into(),
        AMQPValue::Timestamp(seconds) => (*seconds).into(),
        AMQPValue::Float(number) => (*number).into(),
        AMQPValue::Double(number) => (*number).into(),
        // lapin decodes the decimal's value as unsigned, but producers encode it as signed.
        AMQPValue::DecimalValue(decimal) => format!("{}e-{}", decimal.value.cast_signed(), decimal.scale).into(),
        AMQPValue::ShortString(text) => text.as_str().into(),
        AMQPValue::LongString(text) => {
            str::from_utf8(text.as_bytes()).map_or_else(|_| text.as_bytes().into(), Value::from)
        }
        AMQPValue::ByteArray(bytes) => bytes.as_slice().into(),
        AMQPValue::FieldArray(values) => values.into_iter().map(to_json).collect(),
        AMQPValue::FieldTable(table) => table
            .into_iter()
            .map(|(name, value)| (name.as_str(), to_json(value)))
            .collect(),
    }
}

/// Returns the `Content-Type` header, if it is valid as an AMQP short string.
fn content_type(headers: &Headers) -> Option<&str> {
    let (_, value) = headers
        .iter()
        .find(|(name, _)| name.eq_ignore_ascii_case("Content-Type"))?;
    str::from_utf8(value).ok().filter(|text| is_sendable_short_string(text))
}

/// Builds the AMQP properties for publishing `message`.
pub(crate) fn from_message(message: &Message) -> Result<BasicProperties> {
    // `message.id` is a UUID derived from the application's id, `original_id`. If the original does not fit in an AMQP
    // short string (255 bytes), send the UUID instead. A receiving inbox maps both to the same UUID.
    let id = if is_sendable_short_string(&message.original_id) {
        message.original_id.clone()
    } else {
        message.id.to_string()
    };
    let mut properties = BasicProperties::default()
        .with_message_id(id.into())
        .with_delivery_mode(PERSISTENT);
    // Other AMQP clients pick their decoder from the `content_type` property, so fill it from `Content-Type`. An
    // `Amqp-Content-Type` header overrides this value below.
    if let Some(content_type) = content_type(&message.headers) {
        properties = properties.with_content_type(content_type.into());
    }
    let mut headers: BTreeMap<&str, Vec<AMQPValue>> = BTreeMap::new();
    for (name, value) in message.headers.iter() {
        if let Some((.., set)) = STRING_PROPERTIES
            .iter()
            .find(|(property, ..)| property.eq_ignore_ascii_case(name))
        {
            properties = set(properties, short_string(name, &String::from_utf8_lossy(value))?);
        } else if !is_reserved(name) {
            headers.entry(name).or_default().push(match str::from_utf8(value) {
                Ok(text) => AMQPValue::LongString(text.into()),
                Err(_) => AMQPValue::ByteArray(value.into()),
            });
        }
    }
    let mut table = FieldTable::default();
    for (name, values) in headers {
        let value = match <[_; 1]>::try_from(values) {
            Ok([value]) => value,
            Err(values) => AMQPValue::FieldArray(values.into()),
        };
        table.insert(short_string("the name of a header", name)?, value);
    }
    Ok(properties.with_headers(table))
}
