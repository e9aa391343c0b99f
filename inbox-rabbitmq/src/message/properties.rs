//! Converts between the properties of AMQP and [`Headers`], which every store keeps through a retry.

use std::borrow::Cow;
use std::collections::BTreeMap;

use inbox_core::{Headers, Message, Result};
use lapin::BasicProperties;
use lapin::types::{AMQPValue, FieldTable, ShortString, is_sendable_short_string};
use serde_json::Value;

use crate::error::short_string;

/// The header in which a handler finds the property `message_id`.
pub const MESSAGE_ID_HEADER: &str = "Amqp-Message-Id";

/// The header in which a handler finds the exchange that a message was published to. It is absent for the default
/// exchange.
pub const EXCHANGE_HEADER: &str = "Amqp-Exchange";

const USER_ID_HEADER: &str = "Amqp-User-Id";
const TIMESTAMP_HEADER: &str = "Amqp-Timestamp";

/// The number of earlier deliveries from a quorum queue.
const DELIVERY_COUNT_HEADER: &str = "x-delivery-count";

/// The delivery mode in which a classic queue writes a message to disk.
pub(crate) const PERSISTENT: u8 = 2;

type Get = fn(&BasicProperties) -> &Option<ShortString>;
type Set = fn(BasicProperties, ShortString) -> BasicProperties;

/// The properties that the application can both read and set.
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

/// Headers with these names are dropped in both directions, so that none passes for what the server says.
fn is_reserved(name: &str) -> bool {
    let others = [
        MESSAGE_ID_HEADER,
        EXCHANGE_HEADER,
        USER_ID_HEADER,
        TIMESTAMP_HEADER,
        DELIVERY_COUNT_HEADER,
    ];
    let mut reserved = STRING_PROPERTIES.iter().map(|(name, ..)| name).chain(&others);
    reserved.any(|reserved| reserved.eq_ignore_ascii_case(name))
}

pub(crate) fn delivery_count(properties: &BasicProperties) -> Option<u32> {
    let count = properties.headers().as_ref()?.inner().get(DELIVERY_COUNT_HEADER)?;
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
            // Not "null", which would be a valid id that all such messages share.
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
        // The client reads it as unsigned, but producers write it with a sign.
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

/// Returns the header `Content-Type`, if a property can hold it.
fn content_type(headers: &Headers) -> Option<&str> {
    let (_, value) = headers
        .iter()
        .find(|(name, _)| name.eq_ignore_ascii_case("Content-Type"))?;
    str::from_utf8(value).ok().filter(|text| is_sendable_short_string(text))
}

/// Returns the properties with which a message is published.
pub(crate) fn from_message(message: &Message) -> Result<BasicProperties> {
    // The receiver's inbox derives the same id from both texts.
    let id = if is_sendable_short_string(&message.original_id) {
        message.original_id.clone()
    } else {
        message.id.to_string()
    };
    let mut properties = BasicProperties::default()
        .with_message_id(id.into())
        .with_delivery_mode(PERSISTENT);
    // Other clients choose their decoder by the property. The header `Amqp-Content-Type` replaces this value.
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
