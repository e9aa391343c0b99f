//! Reads `captures.ndjson`, which has one message in each line. Its field `source` says whether the producer was really run,
//! and `copies` says how it came to send an event twice.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use serde::Deserialize;
use serde_json::{Map, Value};
use tokio::sync::OnceCell;

pub(crate) static CAPTURES: LazyLock<BTreeMap<String, Capture>> = LazyLock::new(|| {
    let mut captures = BTreeMap::<String, Capture>::new();
    for line in include_str!("captures.ndjson").lines() {
        let message: Captured = serde_json::from_str(line).unwrap();
        captures.entry(message.case.clone()).or_default().messages.push(message);
    }
    captures
});

#[derive(Default)]
pub(crate) struct Capture {
    pub(crate) messages: Vec<Captured>,
    /// Topics and streams have the captured names, so all tests read the same ones.
    pub(crate) published: OnceCell<()>,
}

impl Capture {
    pub(crate) fn subjects(&self) -> Vec<&str> {
        let mut subjects: Vec<&str> = self.messages.iter().map(|message| message.subject.as_str()).collect();
        subjects.sort_unstable();
        subjects.dedup();
        subjects
    }

    pub(crate) fn tombstones(&self) -> usize {
        self.messages.iter().filter(|message| message.payload.is_none()).count()
    }
}

#[derive(Deserialize)]
pub(crate) struct Captured {
    pub(crate) case: String,
    pub(crate) broker: BrokerKind,
    pub(crate) subject: String,
    pub(crate) key: Option<String>,
    pub(crate) headers: Vec<(String, Value)>,
    pub(crate) properties: Map<String, Value>,
    payload: Option<Bytes>,
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum BrokerKind {
    Kafka,
    Nats,
    RabbitMq,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum Bytes {
    Text(String),
    Binary { hex: String },
}

impl Captured {
    /// Returns `None` for a tombstone.
    pub(crate) fn payload(&self) -> Option<Vec<u8>> {
        Some(match self.payload.as_ref()? {
            Bytes::Text(text) => text.clone().into_bytes(),
            Bytes::Binary { hex } => {
                let byte_at = |start: usize| u8::from_str_radix(&hex[start..start + 2], 16).unwrap();
                (0..hex.len()).step_by(2).map(byte_at).collect()
            }
        })
    }
}
