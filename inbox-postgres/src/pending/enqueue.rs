//! Enqueues messages. This happens between the application's statements, so it cannot rely on the `search_path`.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use inbox_core::uuid::Uuid;
use inbox_core::{
    ConsumerGroup, EnqueueIn, Enqueued, Error, PendingMessage, Processed, Result, async_trait, duration_to_micros,
};

use super::park::check_size;
use super::row::{stored_key, text, ticks};
use crate::claim::ATTEMPTS;
use crate::connection::{one, rows};
use crate::driver::{Connection, Pool, Query, Transaction};
use crate::error;
use crate::identity::Identity;
use crate::sql::{Enqueues, fingerprint};
use crate::store::PostgresInbox;

/// The most ids that one statement claims.
const CLAIMS_PER_STATEMENT: usize = 10_000;

/// Enqueues messages in a transaction that you began with your database driver. They go to the tables that the store's
/// pool uses, whatever the transaction's `search_path` is.
///
/// A call that fails leaves no record without its message, or makes PostgreSQL reject the whole transaction. One that is
/// cancelled can leave such a record, so roll back after it.
#[async_trait]
impl<P: Pool, T: Transaction> EnqueueIn<T> for PostgresInbox<P> {
    async fn enqueue_in(&self, tx: &mut T, message: &PendingMessage, delay: Duration) -> Result<Enqueued> {
        self.enqueue_on(tx, &mut None, message, delay).await
    }

    async fn enqueue_batch_in(
        &self,
        tx: &mut T,
        messages: &[(&PendingMessage, Duration)],
    ) -> Result<Vec<Result<Enqueued>>> {
        self.enqueue_batch_on(tx, &mut None, messages).await
    }
}

impl<P: Pool> PostgresInbox<P> {
    pub(crate) async fn enqueue_on<C: Connection>(
        &self,
        conn: &mut C,
        identity: &mut Option<Identity>,
        pending: &PendingMessage,
        delay: Duration,
    ) -> Result<Enqueued> {
        check_size(&pending.message)?;
        let store = self.with_qualified_names(conn).await?;
        let (sql, message) = (store.enqueue_sql(conn).await?, &pending.message);
        for attempt in 0..ATTEMPTS {
            let query = store
                .on_pending(&sql.one, &pending.group)
                .bind(message.id.as_uuid())
                .bind(fingerprint(pending.delivery()).unwrap_or_default())
                .bind(skips_pending(attempt))
                .bind(text(&message.original_id))
                .bind(text(&message.subject))
                .bind(text(&message.origin))
                .bind(message.headers.to_json())
                .bind(&message.payload[..])
                .bind(duration_to_micros(delay))
                .bind(message.published_at.map(ticks))
                .bind(pending.ordering_key.as_deref().map(stored_key));
            let mut row = one(rows(conn, query).await?)?;
            Identity::remember(identity, &mut row)?;
            self.shared.backlog.set_size(row.take(5)?);
            let (is_claimed, is_parked) = (row.take::<i64>(3)? > 0, row.take::<i64>(4)? > 0);
            if is_parked {
                if delay.is_zero() {
                    store.announce(*identity, &pending.group);
                }
                return Ok(Enqueued::New);
            }
            let ids = vec![message.id.as_uuid()];
            if is_claimed {
                store.unclaim(conn, &pending.group, ids).await;
                return Err(Error::not_enqueued(&pending.key()));
            }
            if let Some(found) = store.find_durable(conn, &pending.group, ids).await?.pop() {
                return Enqueued::duplicate_of(pending, found.processed);
            }
        }
        Err(error::record_missing(&store.sql.names.table))
    }

    pub(crate) async fn enqueue_batch_on<C: Connection>(
        &self,
        conn: &mut C,
        identity: &mut Option<Identity>,
        messages: &[(&PendingMessage, Duration)],
    ) -> Result<Vec<Result<Enqueued>>> {
        let Some((first, _)) = messages.first() else {
            return Ok(Vec::new());
        };
        messages
            .iter()
            .try_for_each(|(pending, _)| check_size(&pending.message))?;
        let (store, mut claimed) = (self.with_qualified_names(conn).await?, Vec::new());
        let answers = store.claim_and_park(conn, identity, messages, &mut claimed).await;
        if answers.is_err() && !claimed.is_empty() {
            store.unclaim(conn, &first.group, claimed).await;
        }
        answers
    }

    /// Deletes the records of those `claimed` messages that were not parked, because the caller may commit after an error.
    async fn unclaim<C: Connection>(&self, conn: &mut C, group: &ConsumerGroup, claimed: Vec<Uuid>) {
        let query = Query::unprepared(&self.sql.enqueue.unclaim).bind(group.as_str());
        // If this fails, so has the transaction.
        let _ = conn.execute(query.bind(claimed)).await;
    }

    /// Claims all ids in ascending order, so that batches cannot deadlock. Then parks the new messages in the given order.
    async fn claim_and_park<C: Connection>(
        &self,
        conn: &mut C,
        identity: &mut Option<Identity>,
        messages: &[(&PendingMessage, Duration)],
        claimed: &mut Vec<Uuid>,
    ) -> Result<Vec<Result<Enqueued>>> {
        let mut ascending: Vec<&PendingMessage> = messages.iter().map(|(pending, _)| *pending).collect();
        ascending.sort_unstable_by_key(|pending| id(pending));
        let mut duplicates = HashMap::new();
        for chunk in ascending.chunks(CLAIMS_PER_STATEMENT) {
            duplicates.extend(self.claim_for_queue(conn, identity, chunk.to_vec(), claimed).await?);
        }

        let mut new = messages.to_vec();
        new.retain(|(pending, _)| !duplicates.contains_key(&id(pending)));
        let parked = self.park_all(conn, identity, &new).await?;
        if let Some((leased, _)) = new.iter().find(|(pending, _)| !parked.contains(&id(pending))) {
            return Err(Error::not_enqueued(&leased.key()));
        }
        if new.iter().any(|(_, delay)| delay.is_zero()) {
            self.announce(*identity, &messages[0].0.group);
        }
        let answer = |pending| match duplicates.get(&id(pending)) {
            Some(&record) => Enqueued::duplicate_of(pending, record),
            None => Ok(Enqueued::New),
        };
        Ok(messages.iter().map(|&(pending, _)| answer(pending)).collect())
    }

    /// Claims at least one message, adds the new ones to `claimed`, and returns the records of the duplicates.
    async fn claim_for_queue<C: Connection>(
        &self,
        conn: &mut C,
        identity: &mut Option<Identity>,
        mut open: Vec<&PendingMessage>,
        claimed: &mut Vec<Uuid>,
    ) -> Result<HashMap<Uuid, Processed>> {
        let (sql, group) = (self.enqueue_sql(conn).await?, &open[0].group);
        let ids = |open: &[&PendingMessage]| open.iter().map(|pending| id(pending)).collect::<Vec<_>>();
        let mut duplicates = HashMap::new();
        for attempt in 0..ATTEMPTS {
            let fingerprints = open
                .iter()
                .map(|pending| fingerprint(pending.delivery()).unwrap_or_default());
            let query = self
                .on_pending(&sql.claim_batch, group)
                .bind(ids(&open))
                .bind(fingerprints.collect::<Vec<_>>())
                .bind(skips_pending(attempt));
            let mut row = one(rows(conn, query).await?)?;
            Identity::remember(identity, &mut row)?;
            let new: HashSet<Uuid> = row.take::<Vec<Uuid>>(3)?.into_iter().collect();
            claimed.extend(&new);
            open.retain(|pending| !new.contains(&id(pending)));
            if !open.is_empty() {
                let records = self.find_durable(conn, group, ids(&open)).await?;
                duplicates.extend(records.into_iter().map(|found| (found.id, found.processed)));
                open.retain(|pending| !duplicates.contains_key(&id(pending)));
            }
            if open.is_empty() {
                return Ok(duplicates);
            }
        }
        Err(error::record_missing(&self.sql.names.table))
    }

    async fn with_qualified_names<C: Connection>(&self, conn: &mut C) -> Result<Self> {
        let mut store = self.clone();
        store.sql = self.qualified_statements(conn).await?;
        Ok(store)
    }

    /// Returns the statements that fit the table of records. Only the first call asks the server.
    async fn enqueue_sql<C: Connection>(&self, conn: &mut C) -> Result<&Enqueues> {
        let sql = &self.sql.enqueue;
        if sql.has_fingerprints.get().is_none() {
            let mut found = rows(conn, Query::unprepared(&sql.count_fingerprints)).await?;
            let columns: i64 = found.pop().ok_or_else(|| self.tables_missing())?.take(0)?;
            sql.has_fingerprints.get_or_init(|| columns > 0);
        }
        Ok(match sql.has_fingerprints.get() {
            Some(true) => &sql.with_fingerprint,
            _ => &sql.plain,
        })
    }
}

const fn id(pending: &PendingMessage) -> Uuid {
    pending.message.id.as_uuid()
}

/// Only the first attempt trusts that a pending message has a record. Another program may have deleted it.
fn skips_pending(attempt: usize) -> i64 {
    i64::from(attempt == 0)
}
