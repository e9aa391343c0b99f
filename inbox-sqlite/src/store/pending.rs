//! Stores pending messages (retries, dead letters and leases) in a separate table.

mod bring_forward;
mod operators;

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use inbox_core::store::internal::with_single_forms;
use inbox_core::store::{Blocker, Due};
use inbox_core::{
    Acquired, ConsumerGroup, InFlight, Key, KeyQueue, Lease, Pending, PendingChange, PendingCounts, PendingMessage,
    PendingState, Result, Revision, ScanPage, Scanned, SchemaVersion, Take, from_ticks, to_ticks,
};
use rusqlite::{Connection, OptionalExtension, Params, params};

use crate::error;
use crate::renewals::Held;
use crate::row::{millis, new_token, query, read, read_state, read_with_content};
use crate::sql::{MILLISECOND, Statements};
use crate::{SqliteInbox, SqliteTable, SqliteTx};

/// Completes the message "could not .." if a renewal fails.
const RENEW: &str = "renew the lease";

with_single_forms!(
    SqliteTx,
    impl Pending for SqliteInbox {
        async fn park_batch(&self, tx: &mut SqliteTx, messages: &[(&PendingMessage, Duration)]) -> Result<Vec<bool>> {
            messages.iter().map(|&(message, delay)| self.table.park(tx, message, delay)).collect()
        }

        async fn take_batch(&self, group: &ConsumerGroup, take: Take) -> Result<Vec<PendingMessage>> {
            const ACTION: &str = "take due messages";
            // Check first, because writing may have to wait for another consumer's handler.
            let asked = group.clone();
            if !self
                .read(ACTION, move |table, connection| table.is_due(connection, &asked))
                .await?
            {
                return Ok(Vec::new());
            }
            let group = group.clone();
            self.write(ACTION, move |table, tx| table.take(tx, &group, take)).await
        }

        async fn acquire(&self, key: &Key, lease: Duration) -> Result<Acquired> {
            let key = key.clone();
            self.write("acquire a lease on the message", move |table, tx| {
                // No other consumer can write a record until this transaction ends.
                if let Some(processed) = table.record(tx, key.group(), key.id()).optional()? {
                    return Ok(Acquired::Duplicate(processed));
                }
                let (id, group) = params_of(&key);
                let leased = query(
                    tx,
                    &table.sql.pending.acquire,
                    params![id, group, new_token(), millis(lease)],
                    |row| {
                        Ok(Lease {
                            id: key.id(),
                            token: row.get(0)?,
                            attempt: row.get(1)?,
                        })
                    },
                )?;
                if let [lease] = leased[..] {
                    return Ok(Acquired::Leased(lease));
                }
                let remaining: i64 = tx.query_row(&table.sql.pending.remaining, params![id, group], |row| row.get(0))?;
                let remaining = Duration::from_millis(remaining.max(0).unsigned_abs());
                Ok(Acquired::InFlight(InFlight::new().retry_after(remaining)))
            })
            .await
        }

        async fn settle_batch(&self, tx: &mut SqliteTx, group: &ConsumerGroup, leases: &[Lease]) -> Result<Vec<Option<PendingState>>> {
            held(group, leases).iter().map(|(key, token)| self.settle_one(tx, key, *token)).collect()
        }

        /// Waits for the transactions of other processes, but not for those of this store.
        async fn renew_batch(&self, group: &ConsumerGroup, leases: &[Lease], duration: Duration) -> Result<Vec<bool>> {
            self.renew_all(held(group, leases), millis(duration)).await
        }

        async fn fail(&self, key: &Key, token: i64, error: &str, retry_after: Option<Duration>) -> Result<bool> {
            let (id, group) = params_of(key);
            let params = (id, group, token, error.to_owned(), retry_after.map(millis));
            self.change("record that the message failed", |sql| &sql.pending.fail, params)
                .await
        }

        async fn replace(
            &self,
            tx: &mut SqliteTx,
            key: &Key,
            new: Option<(&PendingMessage, Due)>,
        ) -> Result<Option<PendingMessage>> {
            self.table.replace(tx, key, new)
        }

        async fn block(&self, key: &Key, token: i64, error: &str) -> Result<bool> {
            let (id, group) = params_of(key);
            let params = (id, group, token, error.to_owned(), Blocker::state_for(error).as_str());
            self.change("record that the message failed", |sql| &sql.pending.block, params)
                .await
        }

        async fn blocked_keys(&self, tx: &mut SqliteTx, group: &ConsumerGroup, keys: &[String]) -> Result<Vec<String>> {
            let find = || {
                let mut is_blocked = tx.prepare_cached(&self.table.sql.pending.is_blocked)?;
                let mut blocked = Vec::new();
                for key in keys {
                    if is_blocked.exists([group.as_str(), key])? {
                        blocked.push(key.clone());
                    }
                }
                Ok(blocked)
            };
            find().map_err(|error| error::of_statement("look up ordering keys", error))
        }

        async fn find_pending(&self, key: &Key) -> Result<Option<PendingMessage>> {
            let (group, params) = (key.group().clone(), params_of(key));
            let find = move |table: &SqliteTable, connection: &Connection| {
                query(connection, &table.sql.pending.find, params, |row| {
                    read_with_content(row, &group)
                })
            };
            Ok(self.inspect("look up the pending message", find).await?.pop())
        }

        async fn list_pending(
            &self,
            group: &ConsumerGroup,
            state: Option<PendingState>,
            after: Option<&PendingMessage>,
            limit: u32,
        ) -> Result<Vec<PendingMessage>> {
            let group = group.clone();
            let after = after.map(|after| (to_ticks(after.created_at, MILLISECOND), *after.message.id.as_bytes()));
            let (time, id) = after.unwrap_or((i64::MIN, [0; 16]));
            self.inspect("list the pending messages", move |table, connection| {
                let params = params![group.as_str(), state.map(PendingState::as_str), time, id, limit];
                query(connection, &table.sql.pending.list, params, |row| read(row, &group))
            })
            .await
        }

        async fn count_pending(&self, group: &ConsumerGroup) -> Result<PendingCounts> {
            let group = group.as_str().to_owned();
            let count = move |table: &SqliteTable, connection: &Connection| {
                query(connection, &table.sql.pending.count, [group], |row| {
                    Ok((read_state(row)?, row.get::<_, i64>(1)?, row.get(2)?))
                })
            };
            let mut counts = PendingCounts::default();
            for (state, count, oldest) in self.inspect("count the pending messages", count).await? {
                counts.set(state, count.unsigned_abs(), from_ticks(oldest, MILLISECOND));
            }
            Ok(counts)
        }

        async fn bring_forward(
            &self,
            group: &ConsumerGroup,
            reason: &str,
            from: SystemTime,
            limit: u32,
        ) -> Result<Vec<SystemTime>> {
            bring_forward::bring_forward(self, group, reason, from, limit).await
        }

        async fn scan_pending(&self, group: &ConsumerGroup, page: ScanPage<'_>) -> Result<Vec<Scanned>> {
            operators::scan_pending(self, group, page).await
        }

        async fn change_batch(
            &self,
            group: &ConsumerGroup,
            change: PendingChange,
            messages: &[Revision],
        ) -> Result<Vec<bool>> {
            operators::change_batch(self, group, change, messages).await
        }

        async fn repair(&self, repaired: &PendingMessage) -> Result<bool> {
            operators::repair(self, repaired).await
        }

        async fn queues(&self, group: &ConsumerGroup, ordering_key: Option<&str>, limit: u32) -> Result<Vec<KeyQueue>> {
            operators::queues(self, group, ordering_key, limit).await
        }
    }
);

impl SqliteInbox {
    /// Like [`read`](Self::read), but fails if dead letters of version 1 would be missing from the result.
    async fn inspect<T: Send + 'static>(
        &self,
        what: &'static str,
        work: impl FnOnce(&SqliteTable, &Connection) -> rusqlite::Result<T> + Send + 'static,
    ) -> Result<T> {
        let read = self.read(what, |table, connection| {
            Ok((table.version(connection)?, work(table, connection)?))
        });
        match read.await? {
            (Some(old @ SchemaVersion::V1), value) => old.require_current().map(|()| value),
            (_, value) => Ok(value),
        }
    }

    fn settle_one(&self, tx: &mut SqliteTx, key: &Key, token: i64) -> Result<Option<PendingState>> {
        error::ensure_open(tx)?;
        let (id, group) = params_of(key);
        let settle = || {
            let state = query(tx, &self.table.sql.pending.settle, (id, &group, token), read_state)?.pop();
            if state == Some(PendingState::Running) {
                // The message has a record since it was parked.
                execute(tx, &self.table.sql.pending.set_time, (id, &group))?;
            }
            Ok(state)
        };
        let state = settle().map_err(|error| error::of_statement("settle the message", error))?;
        if state.is_some() {
            self.renewals.settled((key.clone(), token));
        }
        Ok(state)
    }

    /// Ends leases without counting their attempts. Without a `reason`, the messages keep their errors.
    async fn give_back(
        &self,
        group: &ConsumerGroup,
        leases: &[Lease],
        reason: Option<&str>,
        delay: Duration,
    ) -> Result<Vec<bool>> {
        let (leases, delay_millis, reason) = (held(group, leases), millis(delay), reason.map(str::to_owned));
        self.write("release the leases", move |table, tx| {
            let release = |(key, token): &Held| {
                let params = (*key.id().as_bytes(), key.group().as_str(), token, delay_millis, &reason);
                execute(tx, &table.sql.pending.release, params)
            };
            leases.iter().map(release).collect()
        })
        .await
    }

    async fn renew_all(&self, leases: Vec<Held>, millis: i64) -> Result<Vec<bool>> {
        let tx = tokio::select! {
            biased;
            Some(valid) = self.defer_renewals(&leases, millis) => return Ok(valid),
            tx = self.lock() => tx?,
        };
        let renewals = Arc::clone(&self.renewals);
        self.write_in(tx, RENEW, move |_, tx| {
            leases.iter().map(|lease| renewals.write(tx, lease, millis)).collect()
        })
        .await
    }

    /// Waits until a handler's transaction is open, and leaves the renewals to it. Returns which leases are valid, or
    /// `None` if that cannot be read.
    async fn defer_renewals(&self, leases: &[Held], millis: i64) -> Option<Vec<bool>> {
        loop {
            let (transaction, valid) = if self.has_reader() {
                (
                    self.renewals.transaction(&[]).await?,
                    self.are_held(leases.to_vec()).await.ok()?,
                )
            } else {
                (self.renewals.transaction(leases).await?, vec![true; leases.len()])
            };
            if self.renewals.defer(transaction, leases, millis) {
                return Some(valid);
            }
        }
    }

    async fn are_held(&self, leases: Vec<Held>) -> Result<Vec<bool>> {
        self.read(RENEW, move |table, connection| {
            let is_held = |(key, token): &Held| table.is_held(connection, key, *token);
            leases.iter().map(is_held).collect()
        })
        .await
    }

    /// Runs a statement that changes at most one message. Returns whether it changed one.
    async fn change(
        &self,
        what: &'static str,
        sql: fn(&Statements) -> &str,
        params: impl Params + Send + 'static,
    ) -> Result<bool> {
        self.write(what, move |table, tx| execute(tx, sql(&table.sql), params))
            .await
    }
}

/// Returns the parameters that select a message.
fn params_of(key: &Key) -> ([u8; 16], String) {
    (*key.id().as_bytes(), key.group().as_str().to_owned())
}

fn held(group: &ConsumerGroup, leases: &[Lease]) -> Vec<Held> {
    let held = |lease: &Lease| (Key::new(group.clone(), lease.id), lease.token);
    leases.iter().map(held).collect()
}

/// Runs a statement that changes at most one row. Returns whether it changed one.
fn execute(tx: &Connection, sql: &str, params: impl Params) -> rusqlite::Result<bool> {
    Ok(tx.prepare_cached(sql)?.execute(params)? == 1)
}
