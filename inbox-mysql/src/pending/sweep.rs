//! Clears stale `is_behind` marks from messages that are actually at the head of their ordering key's queue.
//!
//! Older versions of this library leave such marks: those for schema version 2 do not know the column, and later ones
//! set it without locking a predecessor. `replace` can also leave one if the application's snapshot hides the next
//! message. Each sweep reads a bounded number of rows, and resumes where the previous sweep stopped.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use inbox_core::{ConsumerGroup, Result};
use parking_lot::Mutex;

use super::row::Entry;
use super::sql::Statements;
use crate::schema::fragments::for_ids;
use crate::transaction::MySqlTx;

const ROWS_PER_STEP: usize = 50;
const STEPS: usize = 10;

/// The interval between sweeps. If a sweep stopped before the last ordering key and there is nothing to dequeue, the
/// next sweep starts without waiting.
const INTERVAL: Duration = Duration::from_secs(1);

/// A sweep starts no further step after running for this long, because the dequeue that triggered it is waiting and
/// holds locks.
const TIME_BUDGET: Duration = Duration::from_millis(500);

/// Replaces `INTERVAL` after a sweep that used up its `TIME_BUDGET`.
const SLOW_INTERVAL: Duration = Duration::from_secs(20);

struct LastSweep {
    next_at: Instant,
    /// The ordering key after which the next sweep resumes, or `None` if the sweep reached the last key.
    key: Option<Vec<u8>>,
}

#[derive(Default)]
pub(crate) struct Sweeps(Mutex<HashMap<ConsumerGroup, LastSweep>>);

impl Sweeps {
    pub(crate) fn is_due(&self, group: &ConsumerGroup, is_idle: bool) -> bool {
        let is_due = |last: &LastSweep| (is_idle && last.key.is_some()) || last.next_at <= Instant::now();
        self.0.lock().get(group).is_none_or(is_due)
    }

    /// Clears `is_behind` on due messages that are at the head of their queues. Returns whether any were found.
    pub(crate) async fn run(&self, tx: &mut MySqlTx, sql: &Statements, group: &ConsumerGroup) -> Result<bool> {
        let mut key = self.0.lock().get(group).and_then(|last| last.key.clone());
        let mut locks = Vec::new();
        let began = Instant::now();
        for _ in 0..STEPS {
            let step = sql.of_next_keys(group, key.as_deref(), ROWS_PER_STEP);
            let entries = Entry::select(tx, vec![step]).await?;
            for queue in entries.chunk_by(|previous, next| previous.ordering_key == next.ordering_key) {
                if queue[0].is_behind {
                    locks.push(sql.lock_due(group, queue[0].id, queue[0].state));
                }
            }
            // Resume after the last key on this page. Only the head of each queue matters, so the rest of that key's
            // messages are skipped.
            key = entries
                .get(ROWS_PER_STEP - 1)
                .and_then(|last| last.ordering_key.clone());
            if key.is_none() || began.elapsed() >= TIME_BUDGET {
                break;
            }
        }
        let wrong: Vec<_> = tx.script(locks).await?.ids()?;
        tx.script(for_ids(&wrong, |ids| sql.set_behind(group, ids, false)))
            .await?;
        let interval = if began.elapsed() >= TIME_BUDGET {
            SLOW_INTERVAL
        } else {
            INTERVAL
        };
        let next_at = Instant::now() + interval;
        self.0.lock().insert(group.clone(), LastSweep { next_at, key });
        Ok(!wrong.is_empty())
    }
}
