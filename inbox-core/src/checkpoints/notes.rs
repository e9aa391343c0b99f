//! [`GroupNotes`]: group-wide state that consumers store next to their per-partition checkpoints.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::stalls::Stalls;
use crate::message::MessageId;
use crate::store::to_ticks;

/// Group-wide state, the *notes*, that consumers share through one row of the checkpoint table.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct GroupNotes {
    /// The [canaries](Canary) that still existed at the last check, oldest first.
    pub canaries: Vec<Canary>,
    /// When a consumer last found that one of the `canaries` was gone. That means that deduplication records were
    /// purged, expired or lost.
    pub canary_died_at: Option<SystemTime>,
    /// The topics or queues that the group's consumers read, each with the time at which a consumer last reported it.
    pub sources: BTreeMap<String, SystemTime>,
    #[serde(default)]
    pub(super) stalls: Stalls,
}

impl GroupNotes {
    /// The maximum interval at which a running consumer updates the notes.
    pub const INTERVAL: Duration = Duration::from_secs(60);

    /// Returns the next [`Canary`] to insert.
    ///
    /// Its id is derived from `self` instead of being random, so consumers that race all insert the same record.
    pub fn next_canary(&self, at: SystemTime) -> Canary {
        let died = self
            .canary_died_at
            .map_or(0, |time| to_ticks(time, Duration::from_nanos(1)));
        let previous = self.canaries.last().map_or([0; 16], |canary| canary.id);
        let name = [b"canary".as_slice(), &died.to_be_bytes(), &previous].concat();
        let id = Uuid::new_v5(&MessageId::PARTS_NAMESPACE, &name).into_bytes();
        Canary { at, id }
    }

    /// Returns the topics or queues that consumers have reported reading in the last three minutes. A consumer that
    /// shuts down cleanly removes its entry right away.
    pub fn current_sources(&self, now: SystemTime) -> impl Iterator<Item = &str> {
        let is_current = move |seen: SystemTime| now.duration_since(seen).unwrap_or_default() < 3 * Self::INTERVAL;
        let current = self.sources.iter().filter(move |(_, seen)| is_current(**seen));
        current.map(|(source, _)| source.as_str())
    }
}

/// A marker record without a message, which consumers insert periodically to tell lost records from purged ones.
///
/// A canary ages like any other record, and purges delete roughly the oldest records first. A surviving canary thus
/// shows that clearly newer records have not been purged. For example, if Monday's canary exists and a record from
/// Tuesday is missing, a purge is not the cause. A canary does not rule out expiry, because newer records expire first
/// if the time to live was shortened.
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
