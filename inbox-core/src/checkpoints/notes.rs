//! [`GroupNotes`]: what the consumers of a group tell each other.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::stalls::Stalls;
use crate::message::MessageId;
use crate::store::to_ticks;

/// What the consumers of a group tell each other, beside their checkpoints.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct GroupNotes {
    /// The canaries that existed at the last look, oldest first.
    pub canaries: Vec<Canary>,
    /// When a consumer last found that a canary was deleted.
    pub canary_died_at: Option<SystemTime>,
    /// What the consumers read, and when one of them last said so.
    pub sources: BTreeMap<String, SystemTime>,
    #[serde(default)]
    pub(super) stalls: Stalls,
}

impl GroupNotes {
    /// The longest time between two notes of a running consumer.
    pub const INTERVAL: Duration = Duration::from_secs(60);

    /// Returns the next canary. Its id follows from these notes, so consumers that race write the same record.
    pub fn next_canary(&self, at: SystemTime) -> Canary {
        let died = self
            .canary_died_at
            .map_or(0, |time| to_ticks(time, Duration::from_nanos(1)));
        let previous = self.canaries.last().map_or([0; 16], |canary| canary.id);
        let name = [b"canary".as_slice(), &died.to_be_bytes(), &previous].concat();
        let id = Uuid::new_v5(&MessageId::PARTS_NAMESPACE, &name).into_bytes();
        Canary { at, id }
    }

    /// Returns what consumers have read in the last few minutes, unless they have stopped cleanly.
    pub fn current_sources(&self, now: SystemTime) -> impl Iterator<Item = &str> {
        let is_current = move |seen: SystemTime| now.duration_since(seen).unwrap_or_default() < 3 * Self::INTERVAL;
        let current = self.sources.iter().filter(move |(_, seen)| is_current(**seen));
        current.map(|(source, _)| source.as_str())
    }
}

/// A plain record without a message. While it exists, no later record has been deleted for its age.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Canary {
    /// When the record was written, by the store's clock.
    pub at: SystemTime,
    id: [u8; 16],
}

impl Canary {
    /// Returns the id of the record.
    pub fn id(&self) -> MessageId {
        MessageId::from_uuid(Uuid::from_bytes(self.id)).unwrap_or(MessageId::MAX)
    }
}
