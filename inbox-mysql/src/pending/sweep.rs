//! Finds messages that are marked as behind another one, although they are the first of their ordering key.
//!
//! Only older programs leave such marks: those for schema version 2 do not know them, and later ones set them without
//! locking a guard. Each sweep reads a limited number of rows, and continues where the last one ended.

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

/// The time between two sweeps after the last key, and while there are other messages to take.
const INTERVAL: Duration = Duration::from_secs(1);

/// A take waits for its sweep and holds locks meanwhile. So a sweep begins no further step after this time.
const TIME_BUDGET: Duration = Duration::from_millis(500);

/// It replaces the interval after such a slow sweep.
const SLOW_INTERVAL: Duration = Duration::from_secs(20);

struct LastSweep {
    next_at: Instant,
    /// `None` if it reached the last key.
    key: Option<Vec<u8>>,
}

#[derive(Default)]
pub(crate) struct Sweeps(Mutex<HashMap<ConsumerGroup, LastSweep>>);

impl Sweeps {
    pub(crate) fn is_due(&self, group: &ConsumerGroup, is_idle: bool) -> bool {
        let is_due = |last: &LastSweep| (is_idle && last.key.is_some()) || last.next_at <= Instant::now();
        self.0.lock().get(group).is_none_or(is_due)
    }

    /// Removes wrong marks from due messages. Returns whether there were any.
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
            // The next step skips the remaining messages of the last key.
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
