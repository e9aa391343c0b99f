//! Enqueues messages. This happens between the application's statements, so it cannot rely on the `search_path`.

use std::time::Duration;

use foldhash::{HashMap, HashMapExt, HashSet};
use inbox_core::store::Due;
use inbox_core::uuid::Uuid;
use inbox_core::{
    ConsumerGroup, EnqueueIn, Enqueued, Error, Key, PendingMessage, Processed, Result, async_trait, duration_to_micros,
};

use super::cancellation::{Sending, Unfinished};
use super::park::{Delayed, bind_all, portions};
use super::row::{stored_key, text, ticks};
use crate::claim::ATTEMPTS;
use crate::connection::{one, rows};
use crate::driver::{Connection, Pool, Query, Transaction};
use crate::error;
use crate::identity::Identity;
use crate::sql::{Enqueues, fingerprint};
use crate::store::PostgresInbox;

/// Enqueues messages in a transaction that you began with your database driver. They go to the tables that the store's
/// pool uses, whatever the transaction's `search_path` is.
///
/// A call that fails or is cancelled leaves no record without its message, or makes PostgreSQL reject the whole transaction.
/// A commit after a cancellation stores the messages, or fails.
#[async_trait]
impl<P: Pool, T: Transaction> EnqueueIn<T> for PostgresInbox<P> {
    async fn enqueue_in(&self, tx: &mut T, message: &PendingMessage, delay: Duration) -> Result<Enqueued> {
        self.enqueue_for_caller(tx, &[(message, delay)]).await?.remove(0)
    }

    async fn enqueue_batch_in(
        &self,
        tx: &mut T,
        messages: &[(&PendingMessage, Duration)],
    ) -> Result<Vec<Result<Enqueued>>> {
        self.enqueue_for_caller(tx, messages).await
    }

    async fn replace_in(
        &self,
        tx: &mut T,
        key: &Key,
        new: Option<(&PendingMessage, Due)>,
    ) -> Result<Option<PendingMessage>> {
        let unfinished = Unfinished::begin(tx, Sending::InSteps).await?;
        let previous = self.replace_on(&mut *unfinished.tx, key, new).await;
        unfinished.finish(previous).await
    }
}

impl<P: Pool> PostgresInbox<P> {
    async fn enqueue_for_caller<T: Transaction>(
        &self,
        tx: &mut T,
        messages: &[Delayed<'_>],
    ) -> Result<Vec<Result<Enqueued>>> {
        let sending = self.sending(tx, messages).unwrap_or(Sending::InSteps);
        let unfinished = Unfinished::begin(tx, sending).await?;
        let answers = self.enqueue_on(&mut *unfinished.tx, &mut None, messages).await;
        unfinished.finish(answers).await
    }

    /// Returns `None` if the first statement of an enqueue is not known yet.
    fn sending<T: Transaction>(&self, tx: &mut T, messages: &[Delayed<'_>]) -> Option<Sending> {
        let statements = self.known_statements().filter(|_| !T::QUEUES_STATEMENTS)?;
        let sql = statements.enqueue.fitting()?.for_count(messages.len());
        let is_at_once = portions(messages).ok()?.count() == 1 && tx.has_prepared(&self.shared.pending_size.mark(sql));
        Some(if is_at_once { Sending::AtOnce } else { Sending::InSteps })
    }

    pub(crate) async fn enqueue_on<C: Connection>(
        &self,
        conn: &mut C,
        identity: &mut Option<Identity>,
        messages: &[Delayed<'_>],
    ) -> Result<Vec<Result<Enqueued>>> {
        let portions: Vec<_> = portions(messages)?.collect();
        let mut duplicates = HashMap::new();
        for portion in portions {
            let store = self.with_qualified_names(conn).await?;
            duplicates.extend(store.enqueue_portion(conn, identity, portion.to_vec()).await?);
        }
        let answer = |pending| match duplicates.get(&id(pending)) {
            Some(&record) => Enqueued::duplicate_of(pending, record),
            None => Ok(Enqueued::New),
        };
        Ok(messages.iter().map(|&(pending, _)| answer(pending)).collect())
    }

    /// Enqueues at least one message, and returns the records of the duplicates.
    async fn enqueue_portion<C: Connection>(
        &self,
        conn: &mut C,
        identity: &mut Option<Identity>,
        mut open: Vec<Delayed<'_>>,
    ) -> Result<HashMap<Uuid, Processed>> {
        let (sql, group) = (self.enqueue_sql(conn).await?, &open[0].0.group);
        let mut duplicates = HashMap::new();
        for attempt in 0..ATTEMPTS {
            // Only the first attempt trusts that a pending message has a record. Another program may have deleted it.
            let query = self.enqueue_query(sql, group, &open).bind(i64::from(attempt == 0));
            let mut row = one(rows(conn, query).await.map_err(error::of_enqueue::<C>)?)?;
            Identity::remember(identity, &mut row)?;
            let new: HashSet<Uuid> = row.take::<Vec<Uuid>>(3)?.into_iter().collect();
            let leased: Vec<Uuid> = row.take(4)?;
            self.shared.pending_size.set(row.take(5)?);
            if open
                .iter()
                .any(|(pending, delay)| delay.is_zero() && new.contains(&id(pending)))
            {
                self.announce(*identity, group);
            }

            open.retain(|(pending, _)| !new.contains(&id(pending)));
            if !open.is_empty() {
                let ids = open.iter().map(|(pending, _)| id(pending)).collect();
                let records = self.find_durable(conn, group, ids).await?;
                duplicates.extend(records.into_iter().map(|found| (found.id, found.processed)));
                open.retain(|(pending, _)| !duplicates.contains_key(&id(pending)));
            }
            if let Some((pending, _)) = open.iter().find(|(pending, _)| leased.contains(&id(pending))) {
                return Err(Error::not_enqueued(&pending.key()));
            }
            if open.is_empty() {
                return Ok(duplicates);
            }
        }
        Err(error::record_missing(&self.sql.names.table))
    }

    /// Returns the statement with all arguments but the last. It claims the ids in ascending order, so that batches cannot
    /// deadlock, and parks the messages in the given order.
    fn enqueue_query<'q>(&self, sql: &Enqueues, group: &'q ConsumerGroup, messages: &[Delayed<'q>]) -> Query<'q> {
        let fingerprint = |pending: &PendingMessage| fingerprint(pending.delivery()).unwrap_or_default();
        let query = self.on_pending(sql.for_count(messages.len()), group);
        if let [(pending, delay)] = *messages {
            let message = &pending.message;
            return query
                .bind(text(&message.original_id))
                .bind(text(&message.subject))
                .bind(text(&message.origin))
                .bind(message.headers.to_json())
                .bind(&message.payload[..])
                .bind(duration_to_micros(delay))
                .bind(message.published_at.map(ticks))
                .bind(pending.ordering_key.as_deref().map(stored_key))
                .bind(id(pending))
                .bind(fingerprint(pending));
        }
        let mut claims: Vec<_> = messages
            .iter()
            .map(|(pending, _)| (id(pending), fingerprint(pending)))
            .collect();
        claims.sort_unstable();
        let (ids, fingerprints): (Vec<Uuid>, Vec<Uuid>) = claims.into_iter().unzip();
        bind_all(query, messages).bind(ids).bind(fingerprints)
    }

    pub(super) async fn with_qualified_names<C: Connection>(&self, conn: &mut C) -> Result<Self> {
        let mut store = self.clone();
        store.sql = self.qualified_statements(conn).await?;
        Ok(store)
    }

    /// Returns the statements that fit the table of records. Only the first call asks the server.
    async fn enqueue_sql<C: Connection>(&self, conn: &mut C) -> Result<&Enqueues> {
        let sql = &self.sql.enqueue;
        if let Some(known) = sql.fitting() {
            return Ok(known);
        }
        let mut found = rows(conn, Query::unprepared(&sql.count_fingerprints)).await?;
        let columns: i64 = found.pop().ok_or_else(|| self.tables_missing())?.take(0)?;
        Ok(sql.choose(columns > 0))
    }
}

const fn id(pending: &PendingMessage) -> Uuid {
    pending.message.id.as_uuid()
}
