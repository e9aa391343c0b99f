//! [`Violations`] tells apart the two causes of a unique violation during a claim, by counting how often it repeats.
//!
//! - A harmless race. During `REINDEX CONCURRENTLY`, `ON CONFLICT` does not cover the primary key index being built. If
//!   two transactions claim the same id at the same moment, the loser can get a unique violation. A retry succeeds,
//!   because it finds the winner's record.
//! - An extra unique index that someone added to the records table. That index rejects every retry too.

use foldhash::HashMap;
use inbox_core::{ConsumerGroup, Error, ErrorKind, Key, MessageId, Result};
use parking_lot::Mutex;

use crate::driver::Connection;
use crate::error::{self, code};

/// After this many consecutive unique violations for one id, we report a schema fault instead of a race.
const SCHEMA_FAULT_THRESHOLD: u8 = 3;

/// The map of counts is cleared at this size. Otherwise, entries for messages that another process finishes would
/// accumulate forever.
const MAX_KEYS: usize = 10_000;

/// Counts consecutive unique violations per message.
#[derive(Default)]
pub(super) struct Violations(Mutex<HashMap<Key, u8>>);

impl Violations {
    /// Updates the counts with the result of claiming `ids`, and passes the result on. A [unique
    /// violation](error::from_claim) that keeps repeating is converted from a retryable conflict to a schema error.
    pub(super) fn track_result<C: Connection, T>(
        &self,
        group: &ConsumerGroup,
        mut ids: impl Iterator<Item = MessageId>,
        inserted: Result<T>,
    ) -> Result<T> {
        match inserted {
            Ok(value) => {
                self.forget(group, &mut ids);
                Ok(value)
            }
            Err(error) if may_be_a_race::<C>(&error) && self.count(group, &mut ids) >= SCHEMA_FAULT_THRESHOLD => {
                Err(error::from_repeated_violation(error))
            }
            Err(error) => Err(error),
        }
    }

    fn forget(&self, group: &ConsumerGroup, ids: &mut dyn Iterator<Item = MessageId>) {
        let mut counts = self.0.lock();
        if !counts.is_empty() {
            for id in ids {
                counts.remove(&Key::new(group.clone(), id));
            }
        }
    }

    /// Counts a violation against every id, because we can't tell which of them caused it. Returns the highest count.
    fn count(&self, group: &ConsumerGroup, ids: &mut dyn Iterator<Item = MessageId>) -> u8 {
        let keys: Vec<Key> = ids.map(|id| Key::new(group.clone(), id)).collect();
        let mut counts = self.0.lock();
        if counts.len() >= MAX_KEYS && !keys.iter().any(|key| counts.contains_key(key)) {
            counts.clear();
        }
        let mut highest = 0;
        for key in keys {
            let count = counts.entry(key).or_default();
            *count = count.saturating_add(1);
            highest = highest.max(*count);
        }
        highest
    }
}

/// Returns whether `error` is a unique violation that is worth retrying. A violation that has repeated too often no
/// longer qualifies, because [`Violations`] has changed its kind from `Conflict` to `Schema`.
pub(super) fn may_be_a_race<C: Connection>(error: &Error) -> bool {
    error.kind() == ErrorKind::Conflict && error::has_code::<C>(error, code::UNIQUE_VIOLATION)
}
