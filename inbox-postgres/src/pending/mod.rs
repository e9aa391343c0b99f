//! Stores pending messages (retries, dead letters and leases) in a separate table.

mod cancellation;
mod count;
mod enqueue;
mod operators;
mod park;
#[path = "../transaction/session.rs"]
mod renew;
mod replace;
pub(crate) mod row;
mod settle;
mod take;

use std::collections::HashSet;
use std::time::{Duration, SystemTime};

use inbox_core::store::internal::with_single_forms;
use inbox_core::store::{Blocker, Due};
use inbox_core::uuid::Uuid;
use inbox_core::{
    Acquired, ConsumerGroup, InFlight, Key, KeyQueue, Lease, Pending, PendingChange, PendingCounts, PendingMessage,
    PendingState, Result, Revision, ScanPage, Scanned, SchemaVersion, Take, Transactions, duration_to_micros,
};

pub(crate) use self::count::CountStarts;
pub(crate) use self::park::MAX_PAYLOAD_BYTES;
pub(crate) use self::renew::COPY_SESSION;
use self::row::{attempt, read, stored_key, text, ticks};
use crate::connection::first_and_rest;
use crate::driver::{Pool, Query, Row};
use crate::script::End;
use crate::store::PostgresInbox;
use crate::tx::PostgresTx;

// Each method for batches runs one or two statements, however many messages there are.
with_single_forms!(
    PostgresTx<P>,
    impl<P: Pool> Pending for PostgresInbox<P> {
        async fn park_batch(
            &self,
            tx: &mut PostgresTx<P>,
            messages: &[(&PendingMessage, Duration)],
        ) -> Result<Vec<bool>> {
            let (conn, identity) = tx.parts();
            let parked = self.park_all(conn, identity, messages).await;
            let parked = tx.close_if_broken(parked)?;
            let ids = messages.iter().map(|(pending, _)| pending.message.id.as_uuid());
            Ok(ids.map(|id| parked.contains(&id)).collect())
        }

        async fn take_batch(&self, group: &ConsumerGroup, take: Take) -> Result<Vec<PendingMessage>> {
            self.take_due(group, take).await
        }

        async fn acquire(&self, key: &Key, lease: Duration) -> Result<Acquired> {
            let mut tx = self.begin_read_committed().await?;
            self.remember_session(&mut tx).await?;
            let leased = tx
                .rows(
                    self.on_message(&self.sql.pending.acquire, key)
                        .bind(duration_to_micros(lease)),
                )
                .await?;
            // This needs a separate statement, to see records that were committed while the first one waited.
            let ids = vec![key.id().as_uuid()];
            if let Some(found) = self.find_durable(tx.conn(), key.group(), ids).await?.pop() {
                self.rollback(tx).await?;
                return Ok(Acquired::Duplicate(found.processed));
            }
            if let Some(mut row) = leased.into_iter().next() {
                let lease = Lease {
                    id: key.id(),
                    token: row.take(1)?,
                    attempt: attempt(row.take(0)?),
                };
                self.commit(tx).await?;
                return Ok(Acquired::Leased(lease));
            }
            let remaining = tx.rows(self.on_message(&self.sql.pending.remaining, key)).await?;
            self.rollback(tx).await?;
            let remaining: Option<i64> = remaining.into_iter().next().map_or(Ok(None), |mut row| row.take(0))?;
            Ok(Acquired::InFlight(match remaining {
                Some(micros @ 1..) => InFlight::new().retry_after(Duration::from_micros(micros.unsigned_abs())),
                // The lease has ended, but its holder is committing.
                _ => InFlight::new(),
            }))
        }

        async fn settle_batch(
            &self,
            tx: &mut PostgresTx<P>,
            group: &ConsumerGroup,
            leases: &[Lease],
        ) -> Result<Vec<Option<PendingState>>> {
            self.settle_all(tx, group, leases).await
        }

        async fn renew_batch(&self, group: &ConsumerGroup, leases: &[Lease], duration: Duration) -> Result<Vec<bool>> {
            let renew = self
                .on_leases(&self.sql.pending.renew, group, leases)
                .bind(duration_to_micros(duration));
            were_returned(leases, self.run_urgently(renew).await?)
        }

        async fn fail(&self, key: &Key, token: i64, error: &str, retry_after: Option<Duration>) -> Result<bool> {
            let fail = self.on_message(&self.sql.pending.fail, key).bind(token);
            self.change(fail.bind(text(error)).bind(retry_after.map(duration_to_micros)))
                .await
        }

        async fn bring_forward(
            &self,
            group: &ConsumerGroup,
            reason: &str,
            from: SystemTime,
            limit: u32,
        ) -> Result<Vec<SystemTime>> {
            let query = self.on_pending(&self.sql.bring_forward, group).bind(text(reason));
            let query = query.bind(ticks(from)).bind(i64::from(limit));
            let rows = self.run_with(&self.shared.with_indexes, query).await?;
            let time = |mut row: Row| row::time(&mut row, 0).transpose();
            rows.into_iter().filter_map(time).collect()
        }

        /// Takes one round trip, and one more for a message with an ordering key.
        async fn replace(
            &self,
            tx: &mut PostgresTx<P>,
            key: &Key,
            new: Option<(&PendingMessage, Due)>,
        ) -> Result<Option<PendingMessage>> {
            let previous = self.replace_on(tx.conn(), key, new).await;
            tx.close_if_broken(previous)
        }

        async fn block(&self, key: &Key, token: i64, error: &str) -> Result<bool> {
            let block = self.on_message(&self.sql.pending.block, key).bind(token);
            let block = block.bind(text(error)).bind(None::<i64>);
            self.change(block.bind(text(Blocker::state_for(error).as_str()))).await
        }

        async fn blocked_keys(
            &self,
            tx: &mut PostgresTx<P>,
            group: &ConsumerGroup,
            keys: &[String],
        ) -> Result<Vec<String>> {
            let texts: Vec<String> = keys.iter().map(|key| stored_key(key)).collect();
            let rows = tx
                .rows(self.on_pending(&self.sql.pending.blocked_keys, group).bind(texts))
                .await?;
            let blocked: HashSet<String> = rows.into_iter().map(|mut row| row.take(0)).collect::<Result<_>>()?;
            Ok(keys
                .iter()
                .filter(|key| blocked.contains(&stored_key(key)))
                .cloned()
                .collect())
        }

        async fn find_pending(&self, key: &Key) -> Result<Option<PendingMessage>> {
            let rows = self.inspect(self.on_message(&self.sql.pending.find, key)).await?;
            rows.into_iter().next().map(|row| read(row, key.group())).transpose()
        }

        async fn list_pending(
            &self,
            group: &ConsumerGroup,
            state: Option<PendingState>,
            after: Option<&PendingMessage>,
            limit: u32,
        ) -> Result<Vec<PendingMessage>> {
            let states = state.map_or(PendingState::ALL.to_vec(), |state| vec![state]);
            let states: Vec<String> = states.iter().map(|state| state.as_str().to_owned()).collect();
            let (time, id) = after.map_or((0, Uuid::nil()), |last| {
                (ticks(last.created_at), last.message.id.as_uuid())
            });
            let list = self
                .on_pending(&self.sql.pending.list, group)
                .bind(states)
                .bind(time)
                .bind(id);
            let list = list.bind(i64::from(limit));
            let rows = self.inspect_often(&self.in_index_order(), list).await?;
            rows.into_iter().map(|row| read(row, group)).collect()
        }

        async fn count_pending(&self, group: &ConsumerGroup) -> Result<PendingCounts> {
            self.count_all(group).await
        }

        async fn listen(&self, group: &ConsumerGroup, wake: &(dyn Fn() + Send + Sync)) -> Result<()> {
            self.listen_for(group, wake).await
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

impl<P: Pool> PostgresInbox<P> {
    /// Creates a query on the pending messages of a group.
    pub(crate) fn on_pending<'a>(&self, sql: &str, group: &'a ConsumerGroup) -> Query<'a> {
        self.query(self.shared.pending_size.mark(sql)).bind(group.as_str())
    }

    fn on_message<'a>(&self, sql: &str, key: &'a Key) -> Query<'a> {
        self.on_pending(sql, key.group()).bind(key.id().as_uuid())
    }

    fn on_leases<'a>(&self, sql: &str, group: &'a ConsumerGroup, leases: &[Lease]) -> Query<'a> {
        let ids: Vec<Uuid> = leases.iter().map(|lease| lease.id.as_uuid()).collect();
        // Drivers only have to support arrays of ids and of texts.
        let tokens: Vec<String> = leases.iter().map(|lease| lease.token.to_string()).collect();
        self.on_pending(sql, group).bind(ids).bind(tokens)
    }

    /// Ends leases without counting their attempts. Without a `reason`, the messages keep their errors.
    async fn give_back(
        &self,
        group: &ConsumerGroup,
        leases: &[Lease],
        reason: Option<&str>,
        delay: Duration,
    ) -> Result<Vec<bool>> {
        let release = self
            .on_leases(&self.sql.pending.release, group, leases)
            .bind(reason.map(text))
            .bind(duration_to_micros(delay));
        were_returned(leases, self.run_with(&self.shared.with_indexes, release).await?)
    }

    /// Runs a query that returns the changed row. Returns whether there was one.
    async fn change(&self, query: Query<'_>) -> Result<bool> {
        Ok(!self.run_with(&self.shared.with_indexes, query).await?.is_empty())
    }

    /// Runs a query for operators. Fails if messages may be in tables of another version, where it would miss them.
    async fn inspect(&self, query: Query<'_>) -> Result<Vec<Row>> {
        self.inspect_in(self.begin_read_committed().await?, query).await
    }

    /// Reads a page from the index that has its order. With statistics from before a backlog, the server would rather
    /// sort the whole group for each page.
    async fn inspect_page(&self, query: Query<'_>) -> Result<Vec<Row>> {
        self.inspect_in(self.begin_in_index_order().await?, query).await
    }

    /// Like [`inspect`](Self::inspect), for a query without payloads that idle consumers repeat.
    async fn inspect_often(&self, setup: &str, query: Query<'_>) -> Result<Vec<Row>> {
        let queries = [self.query(&self.sql.schema.version), query.clone()];
        if let Some(rows) = self.try_script(setup, &queries, End::Rollback).await? {
            let (mut version, rows) = first_and_rest(rows)?;
            let number = version
                .take::<Option<i64>>(0)?
                .and_then(|number| number.try_into().ok());
            if number.map(SchemaVersion::new) == Some(SchemaVersion::CURRENT) {
                return Ok(rows);
            }
        }
        self.inspect_in(self.begin_with(setup).await?, query).await
    }

    async fn inspect_in(&self, mut tx: PostgresTx<P>, query: Query<'_>) -> Result<Vec<Row>> {
        if let Some(version) = self
            .version(&mut tx)
            .await?
            .filter(|version| *version != SchemaVersion::V2)
        {
            version.require_current()?;
        }
        let rows = tx.rows(query).await?;
        self.rollback(tx).await?;
        Ok(rows)
    }
}

/// Returns for each lease whether one of the rows has its id.
fn were_returned(leases: &[Lease], rows: Vec<Row>) -> Result<Vec<bool>> {
    let ids: HashSet<Uuid> = rows.into_iter().map(|mut row| row.take(0)).collect::<Result<_>>()?;
    Ok(leases.iter().map(|lease| ids.contains(&lease.id.as_uuid())).collect())
}
