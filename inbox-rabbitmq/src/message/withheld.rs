//! Decodes as much as possible of a delivery that lapin, the AMQP client, might fail to parse.
//!
//! A parse failure would close the connection, so the [frame filter](crate::connection::wire) removes the risky parts
//! from the byte stream before lapin sees them. This module receives those raw parts.

use std::fmt::{self, Write};

use inbox_core::{Error, ErrorKind, Headers};
use lapin::BasicProperties;
use lapin::message::Delivery;
use lapin::protocol::basic::parse_properties;
use lapin::types::parsing::parse_value;
use lapin::types::{AMQPValue, FieldTable};

use super::properties::{MESSAGE_ID_HEADER, push_header};

/// The header that holds the raw property bytes, if they are too malformed to split into individual properties.
const RAW_HEADER: &str = "Amqp-Raw-Properties";

enum Field {
    /// A short string property, with the name of the header that represents it.
    Text(&'static str),
    Table,
    /// A fixed-width number, with its size in bytes.
    Number(usize),
}

/// The AMQP basic properties in wire order, which is the order of their flags from the highest bit down.
const FIELDS: [Field; 14] = [
    Field::Text("Amqp-Content-Type"),
    Field::Text("Amqp-Content-Encoding"),
    Field::Table,
    Field::Number(1),
    Field::Number(1),
    Field::Text("Amqp-Correlation-Id"),
    Field::Text("Amqp-Reply-To"),
    Field::Text("Amqp-Expiration"),
    Field::Text(MESSAGE_ID_HEADER),
    Field::Number(8),
    Field::Text("Amqp-Type"),
    Field::Text("Amqp-User-Id"),
    Field::Text("Amqp-App-Id"),
    Field::Text("Amqp-Cluster-Id"),
];

/// The raw parts of a delivery that the frame filter removed, because lapin might have failed to decode them.
#[derive(Default)]
pub(crate) struct Withheld {
    /// The exchange and the routing key.
    pub(crate) route: Option<[Vec<u8>; 2]>,
    pub(crate) properties: Option<Vec<u8>>,
}

/// Omits the content, because it may contain sensitive data.
impl fmt::Debug for Withheld {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Withheld").finish_non_exhaustive()
    }
}

/// The parts of a delivery that lapin's types cannot represent, such as strings that are not UTF-8.
#[derive(Default)]
pub(crate) struct Unreadable {
    /// The exchange and the routing key, escaped.
    pub(crate) route: Option<[String; 2]>,
    pub(crate) headers: Headers,
}

impl Withheld {
    /// Decodes the raw properties that were hidden from lapin, and puts the valid ones back into `delivery`. Returns
    /// the parts that cannot be decoded, or `None` if there are none.
    pub(crate) fn restore(self, delivery: &mut Delivery) -> Option<Unreadable> {
        let mut unreadable = Unreadable {
            route: self.route.map(|route| route.map(|name| escaped(&name))),
            headers: Headers::default(),
        };
        if let Some(bytes) = self.properties {
            if let Some(properties) = decode(&bytes) {
                delivery.properties = properties;
                return unreadable.route.is_some().then_some(unreadable);
            }
            (delivery.properties, unreadable.headers) = salvage(&bytes)
                .unwrap_or_else(|| (BasicProperties::default(), [(RAW_HEADER, bytes)].into_iter().collect()));
        }
        Some(unreadable)
    }
}

impl Unreadable {
    pub(crate) fn error(&self) -> Error {
        let part = match self.route {
            Some(_) => "its routing key or exchange is not UTF-8",
            None => "a property or the name of a header is not UTF-8, or a header is nested too deeply",
        };
        let text = format!(
            "the message is not valid AMQP: {part}; correct the producer, and retry the message if the handler can \
             process it as it is stored"
        );
        Error::new(ErrorKind::InvalidInput, text)
    }
}

/// Returns whether lapin can decode these encoded properties.
pub(crate) fn is_readable(bytes: &[u8]) -> bool {
    skip_common_properties(bytes).is_some_and(<[u8]>::is_empty) || decode(bytes).is_some()
}

/// A fast path for [`is_readable`] that validates the encoded properties without building their values. Returns the
/// bytes that follow the properties. Returns `None` if the input is invalid or has an uncommon header type, and the
/// caller then runs the full decoder.
fn skip_common_properties(bytes: &[u8]) -> Option<&[u8]> {
    let (flags, mut rest) = bytes.split_first_chunk()?;
    // Each of the 14 highest flag bits says whether a property is present. If either of the two lowest bits is set,
    // leave the input to the full decoder.
    let flags = Some(u16::from_be_bytes(*flags)).filter(|flags| flags.trailing_zeros() >= 2)?;
    for (field, _) in present_fields(flags) {
        match field {
            Field::Number(size) => rest = rest.get(*size..)?,
            Field::Text(_) => _ = str::from_utf8(take_short_string(&mut rest)?).ok()?,
            Field::Table => {
                let mut table = take_long_string(&mut rest)?;
                while !table.is_empty() {
                    str::from_utf8(take_short_string(&mut table)?).ok()?;
                    match table.split_off_first()? {
                        b'S' | b'x' => take_long_string(&mut table)?,
                        b'I' => table.split_off(..4)?,
                        b'l' => table.split_off(..8)?,
                        _ => return None,
                    };
                }
            }
        }
    }
    Some(rest)
}

/// Returns the fields whose bits are set in `flags`, each with its bit.
fn present_fields(flags: u16) -> impl Iterator<Item = (&'static Field, u16)> {
    let fields = FIELDS.iter().zip((0..16).rev().map(|bit| 1_u16 << bit));
    fields.filter(move |(_, flag)| flags & flag != 0)
}

/// Decodes properties. Succeeds if and only if lapin would accept them.
fn decode(bytes: &[u8]) -> Option<BasicProperties> {
    let (rest, properties) = parse_properties(bytes).ok()?;
    rest.is_empty().then_some(properties)
}

/// Recovers what it can from encoded properties that lapin cannot decode as a whole.
///
/// Returns the valid properties, and a header with the raw value of each entry that lapin cannot represent, such as a
/// property that is not UTF-8. Returns `None` if the bytes are too malformed to split into fields.
fn salvage(bytes: &[u8]) -> Option<(BasicProperties, Headers)> {
    let (&flags, mut rest) = bytes.split_first_chunk()?;
    let flags = u16::from_be_bytes(flags);
    let mut others = Headers::default();
    let mut readable_flags = 0_u16;
    let mut readable = Vec::new();
    let mut table = FieldTable::default();
    for (field, flag) in present_fields(flags) {
        let before = rest;
        match field {
            Field::Number(size) => rest = rest.get(*size..)?,
            Field::Table => {
                table = salvage_table(take_long_string(&mut rest)?, &mut others)?;
                continue;
            }
            Field::Text(name) => {
                let text = take_short_string(&mut rest)?;
                if str::from_utf8(text).is_err() {
                    others.push(*name, text);
                    continue;
                }
            }
        }
        readable_flags |= flag;
        readable.extend(&before[..before.len() - rest.len()]);
    }
    let properties = decode(&[&readable_flags.to_be_bytes(), &readable[..], rest].concat())?;
    Some((properties.with_headers(table), others))
}

fn salvage_table(mut rest: &[u8], others: &mut Headers) -> Option<FieldTable> {
    let mut table = FieldTable::default();
    while !rest.is_empty() {
        let name = take_short_string(&mut rest)?;
        let value = if let Ok((after, value)) = parse_value(rest) {
            rest = after;
            value
        } else {
            // The value failed to parse. If its type byte says array (`A`) or table (`F`), a length follows, so we can
            // keep the contents as raw bytes and continue. For any other type, give up.
            rest.split_off_first().filter(|kind| b"AF".contains(kind))?;
            AMQPValue::ByteArray(take_long_string(&mut rest)?.into())
        };
        if let Ok(name) = str::from_utf8(name) {
            table.insert(name.into(), value);
        } else {
            push_header(others, &escaped(name), &value);
        }
    }
    Some(table)
}

/// Splits an AMQP short string (a one-byte length, then the data) off the front of `rest`.
pub(crate) fn take_short_string<'b>(rest: &mut &'b [u8]) -> Option<&'b [u8]> {
    let length = *rest.split_off_first()?;
    rest.split_off(..usize::from(length))
}

/// Splits an AMQP long string (a four-byte length, then the data) off the front of `rest`.
fn take_long_string<'b>(rest: &mut &'b [u8]) -> Option<&'b [u8]> {
    let length = u32::from_be_bytes(rest.split_off(..4)?.try_into().ok()?);
    rest.split_off(..length as usize)
}

/// Converts bytes to a string, escaping invalid UTF-8 as in `\xff`. Lossy conversion to U+FFFD would make distinct
/// names collide.
fn escaped(bytes: &[u8]) -> String {
    let mut text = String::new();
    for chunk in bytes.utf8_chunks() {
        let _ = write!(text, "{}{}", chunk.valid(), chunk.invalid().escape_ascii());
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shortcut_accepts_nothing_that_the_client_refuses() {
        let table = b"\x01aS\0\0\0\x01v\x01bx\0\0\0\x01v\x01cI1234\x01dl12345678";
        let plain = [&b"\xb0\xc0\x01t\0\0\0\x22"[..], table, b"\x02\x02id12345678"].concat();
        assert_eq!(skip_common_properties(&plain), Some(&[][..]));
        for (at, byte) in (0..plain.len()).flat_map(|at| (0..=u8::MAX).map(move |byte| (at, byte))) {
            let mut changed = plain.clone();
            changed[at] = byte;
            for bytes in [&changed[..], &changed[..=at]] {
                assert_eq!(is_readable(bytes), decode(bytes).is_some(), "{bytes:?}");
            }
        }
    }
}
