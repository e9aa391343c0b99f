//! Just enough of MongoDB's protocol to manage a server. Using the driver would make every test compile it.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

// BSON type codes.
const DOUBLE: u8 = 1;
const STRING: u8 = 2;
const DOCUMENT: u8 = 3;
const ARRAY: u8 = 4;
const BINARY: u8 = 5;
const OBJECT_ID: u8 = 7;
const BOOLEAN: u8 = 8;
const DATE: u8 = 9;
const NULL: u8 = 10;
const INT32: u8 = 16;
const TIMESTAMP: u8 = 17;
const INT64: u8 = 18;
const MAX_KEY: u8 = 127;
const MIN_KEY: u8 = 255;

/// Sends a command to the server on a port, and returns its response.
pub(crate) fn run(port: u16, database: &str, command: Document) -> io::Result<Document> {
    let (request_id, response_to, op_msg, flags, body_section) = (1, 0, 2013, 0, 0);
    let header = [request_id, response_to, op_msg, flags].map(i32::to_le_bytes).concat();
    let body = Value::from(command.with("$db", database)).bytes;
    let mut stream = TcpStream::connect(("127.0.0.1", port))?;
    stream.set_read_timeout(Some(Duration::from_secs(120)))?;
    stream.write_all(&with_length(&[&header[..], &[body_section], &body].concat()))?;

    let mut start = [0; 21];
    stream.read_exact(&mut start)?;
    let mut body = vec![0; length(&start).unwrap_or(0).saturating_sub(start.len())];
    stream.read_exact(&mut body)?;
    let answer = Document::parse(&body).ok_or_else(|| io::Error::other("cannot read the answer"))?;
    if answer.get("ok").is_some_and(|ok| ok.bytes == 1_f64.to_le_bytes()) {
        Ok(answer)
    } else {
        Err(io::Error::other(answer.text("errmsg").unwrap_or("no reason")))
    }
}

/// Returns the first batch of documents that match a filter.
pub(crate) fn find(port: u16, database: &str, collection: &str, filter: Document) -> io::Result<Vec<Document>> {
    let command = Document::of("find", collection).with("filter", filter);
    let answer = run(port, database, command.with("singleBatch", true))?;
    let batch = answer.get("cursor").and_then(Value::document);
    let batch = batch.and_then(|cursor| cursor.get("firstBatch")?.document());
    let documents = batch.and_then(|batch| batch.0.iter().map(|(_, one)| one.document()).collect());
    documents.ok_or_else(|| io::Error::other("cannot read the documents"))
}

/// A BSON document.
#[derive(Debug, Clone, Default)]
pub(crate) struct Document(Vec<(String, Value)>);

/// An encoded BSON value. A value from a response can be reused in a command, whatever its type.
#[derive(Debug, Clone)]
pub(crate) struct Value {
    kind: u8,
    bytes: Vec<u8>,
}

impl Document {
    pub(crate) fn of(name: &str, value: impl Into<Value>) -> Self {
        Self::default().with(name, value)
    }

    pub(crate) fn with(mut self, name: &str, value: impl Into<Value>) -> Self {
        self.0.push((name.to_owned(), value.into()));
        self
    }

    pub(crate) fn get(&self, name: &str) -> Option<&Value> {
        self.0.iter().find(|(own, _)| own == name).map(|(_, value)| value)
    }

    pub(crate) fn text(&self, name: &str) -> Option<&str> {
        let value = self.get(name).filter(|value| value.kind == STRING)?;
        std::str::from_utf8(value.bytes.get(4..)?.strip_suffix(&[0])?).ok()
    }

    pub(crate) fn is_true(&self, name: &str) -> bool {
        self.get(name).is_some_and(|value| value.bytes == [1])
    }

    fn parse(bytes: &[u8]) -> Option<Self> {
        let mut rest = bytes.get(4..)?.strip_suffix(&[0])?;
        let mut fields = Vec::new();
        while let Some((&kind, field)) = rest.split_first() {
            let (name, value) = field.split_at(field.iter().position(|&byte| byte == 0)?);
            let (bytes, next) = value[1..].split_at_checked(size(kind, &value[1..])?)?;
            let bytes = bytes.to_vec();
            fields.push((String::from_utf8_lossy(name).into_owned(), Value { kind, bytes }));
            rest = next;
        }
        Some(Self(fields))
    }
}

impl Value {
    pub(crate) fn array(elements: impl IntoIterator<Item = impl Into<Self>>) -> Self {
        let fields = (0..).zip(elements).map(|(at, one)| (at.to_string(), one.into()));
        let Self { bytes, .. } = Document(fields.collect()).into();
        Self { kind: ARRAY, bytes }
    }

    fn document(&self) -> Option<Document> {
        Document::parse(&self.bytes)
    }
}

impl From<Document> for Value {
    fn from(document: Document) -> Self {
        let mut fields = Vec::new();
        for (name, Self { kind, bytes }) in document.0 {
            fields.extend([&[kind], name.as_bytes(), &[0], &bytes].concat());
        }
        fields.push(0);
        let bytes = with_length(&fields);
        Self { kind: DOCUMENT, bytes }
    }
}

impl From<&str> for Value {
    fn from(text: &str) -> Self {
        let bytes = [&int32(text.len() + 1), text.as_bytes(), &[0]].concat();
        Self { kind: STRING, bytes }
    }
}

impl From<i32> for Value {
    fn from(number: i32) -> Self {
        let bytes = number.to_le_bytes().to_vec();
        Self { kind: INT32, bytes }
    }
}

impl From<bool> for Value {
    fn from(is_true: bool) -> Self {
        let bytes = vec![is_true.into()];
        Self { kind: BOOLEAN, bytes }
    }
}

/// Returns the size of the value at the start of `bytes`.
fn size(kind: u8, bytes: &[u8]) -> Option<usize> {
    match kind {
        NULL | MIN_KEY | MAX_KEY => Some(0),
        BOOLEAN => Some(1),
        INT32 => Some(4),
        DOUBLE | DATE | TIMESTAMP | INT64 => Some(8),
        OBJECT_ID => Some(12),
        DOCUMENT | ARRAY => length(bytes),
        STRING => Some(length(bytes)? + 4),
        BINARY => Some(length(bytes)? + 5),
        _ => None,
    }
}

fn length(bytes: &[u8]) -> Option<usize> {
    i32::from_le_bytes(*bytes.first_chunk()?).try_into().ok()
}

/// Prepends a length that includes itself.
fn with_length(bytes: &[u8]) -> Vec<u8> {
    [&int32(bytes.len() + 4), bytes].concat()
}

fn int32(length: usize) -> [u8; 4] {
    i32::try_from(length).unwrap_or(i32::MAX).to_le_bytes()
}
