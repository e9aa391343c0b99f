//! [`Violations`]: tells a lost race for a record from a unique index that does not belong on the table.
//!
//! During `REINDEX CONCURRENTLY`, `ON CONFLICT` does not cover the new copy of the primary key. So if two transactions claim one id
//! at the same moment, one can get a unique violation. Its next claim finds the record, whereas another index rejects it again.

use foldhash::HashMap;
use inbox_core::{ConsumerGroup, Error, ErrorKind, Key, MessageId, Result};
use parking_lot::Mutex;

use crate::driver::Connection;
use crate::error::{self, code};

/// An id with this many violations in a row shows a fault of the schema.
const SCHEMA_FAULT_THRESHOLD: u8 = 3;

/// Messages that another process finishes are never removed, so the counts start over at this size.
const MAX_KEYS: usize = 10_000;

/// The unique violations in a row of each message that has any.
#[derive(Default)]
pub(super) struct Violations(Mutex<HashMap<Key, u8>>);

impl Violations {
    /// Notes the result of a claim of these ids. Its [conflict](error::of_claim) becomes a fault of the schema if it repeats.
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

    /// Counts a violation for each id, because the server does not say which it was. Returns the highest count.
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

/// Returns whether an error is a violation that has not repeated often enough to be a fault of the schema.
pub(super) fn may_be_a_race<C: Connection>(error: &Error) -> bool {
    error.kind() == ErrorKind::Conflict && error::has_code::<C>(error, code::UNIQUE_VIOLATION)
}
