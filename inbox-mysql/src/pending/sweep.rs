//! The *sweep*, a periodic scan that clears stale `is_behind` marks.
//!
//! The mark says that a message is queued behind another with the same ordering key, so dequeues skip it. If the first
//! message of a key has the mark, the key stalls. Stale marks have these sources:
//!
//! - Old data, whose writers did not all follow the [rules](super::ordering) for marks.
//! - `replace` removes a message, but its lookup on a second connection misses the next one, which keeps its mark.
//!
//! Each sweep reads a bounded number of rows, and resumes where the previous sweep stopped.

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

/// The interval between sweeps (scans for ordering keys whose first message is wrongly marked as not first). If a sweep
/// has keys left to scan and there is nothing to dequeue, the next sweep starts without waiting.
const INTERVAL: Duration = Duration::from_secs(1);

/// After this long, a scan for stale `is_behind` marks reads no further page. The scan runs inside a dequeue's
/// transaction, so it delays that dequeue and keeps its rows locked.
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

    /// Finds due messages that are first in their ordering key's queue but still marked as queued behind another
    /// (`is_behind`), and clears the mark. Returns whether any were found.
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
