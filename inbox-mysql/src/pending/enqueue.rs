//! Enqueues messages. This happens between the application's statements, so it cannot rely on the current database.
//!
//! A handler's transaction locks the record of the message that it has settled, and a claim would wait for that. So
//! running messages are found by a read without a lock, and are not claimed. Only committed messages are taken, so this is
//! right even in a transaction that reads uncommitted rows.
//!
//! Applications can cancel an enqueue, so it prepares no statement: see [`Protocol::Text`].

use std::collections::HashMap;
use std::time::Duration;

use inbox_core::store::{Due, UnfinishedEnqueues};
use inbox_core::uuid::Uuid;
use inbox_core::{
    Claim, ConsumerGroup, Delivery, EnqueueIn, Enqueued, Error, Key, PendingMessage, Processed, Result, Transactions,
    async_trait,
};
use sqlx::{MySql, MySqlConnection, Transaction};

use super::insert::{Inserts, NewRow};
use super::savepoint::all_or_nothing;
use crate::claim::{Target, find_records};
use crate::error;
use crate::script::{self, Protocol, REQUEST_SIZE, Replies, Sending};
use crate::sql::{LIST_SIZE, Qualified, ReadLock};
use crate::store::MySqlInbox;
use crate::tx::MySqlTx;

/// The number of messages that one statement claims.
const CLAIMS: usize = 1_000;

/// The records that were there before, by message id.
type Duplicates = HashMap<Uuid, Processed>;

/// Enqueues messages in a transaction that you began with sqlx. They go to the database that the store's pool uses,
/// even after a `USE`.
///
/// Enqueuing reads a table. At REPEATABLE READ, the first read of a transaction fixes its snapshot.
///
/// A call that fails or is cancelled is undone by a savepoint, which costs two round trips. If that fails, the store ends
/// the connection. sqlx offers no way to refuse the commit after a cancellation, so the inbox logs a warning.
#[async_trait]
impl<'c> EnqueueIn<Transaction<'c, MySql>> for MySqlInbox {
    async fn enqueue_in(
        &self,
        tx: &mut Transaction<'c, MySql>,
        message: &PendingMessage,
        delay: Duration,
    ) -> Result<Enqueued> {
        self.enqueue_batch_in(tx, &[(message, delay)]).await?.remove(0)
    }

    async fn enqueue_batch_in(
        &self,
        tx: &mut Transaction<'c, MySql>,
        messages: &[(&PendingMessage, Duration)],
    ) -> Result<Vec<Result<Enqueued>>> {
        let mut enqueues = UnfinishedEnqueues::default();
        all_or_nothing(tx, async |conn| self.enqueue_on(conn, &mut enqueues, messages).await).await
    }

    async fn replace_in(
        &self,
        tx: &mut Transaction<'c, MySql>,
        key: &Key,
        new: Option<(&PendingMessage, Due)>,
    ) -> Result<Option<PendingMessage>> {
        let mut enqueues = UnfinishedEnqueues::default();
        all_or_nothing(tx, async |conn| self.replace_on(conn, &mut enqueues, key, new).await).await
    }
}

impl MySqlInbox {
    /// Notes in `enqueues` whether a record may lack its message.
    pub(crate) async fn enqueue_on(
        &self,
        conn: &mut MySqlConnection,
        enqueues: &mut UnfinishedEnqueues,
        messages: &[(&PendingMessage, Duration)],
    ) -> Result<Vec<Result<Enqueued>>> {
        let Some((PendingMessage { group, .. }, _)) = messages.first() else {
            return Ok(Vec::new());
        };
        let sql = self.qualified_statements(conn).await?;
        let mut rows: Vec<NewRow> = messages
            .iter()
            .map(|&(pending, delay)| NewRow::new(pending, delay))
            .collect();
        let sizes = rows.iter().map(|row| row.size_in(Protocol::Text));
        let limit = if sizes.fold(0, usize::saturating_add) > REQUEST_SIZE {
            script::max_allowed_packet(conn).await?
        } else {
            REQUEST_SIZE
        };
        let inserts = Inserts::new(&sql.pending, Protocol::Text, limit, &rows)?;

        let mut deliveries: Vec<Delivery> = rows.iter().map(|row| row.pending.delivery()).collect();
        deliveries.sort_unstable_by_key(|delivery| delivery.id().as_uuid());
        let (sending, mut duplicates) = (self.sending_for_caller(conn).await?, Duplicates::new());
        enqueues.begin();
        for deliveries in deliveries.chunks(CLAIMS) {
            duplicates.extend(match deliveries {
                [delivery] if messages.len() == 1 && sending == Sending::Together => {
                    self.claim_one(conn, sql, group, *delivery).await?
                }
                _ => self.claim_many(conn, sql, group, deliveries).await?,
            });
        }
        let record_of = |pending: &PendingMessage| duplicates.get(&pending.message.id.as_uuid()).copied();

        rows.retain(|row| record_of(row.pending).is_none());
        let inserted = inserts.insert_new(conn, &mut rows).await?;
        for row in &rows[inserted..] {
            // A row without a record is a lease, which may have expired. It is in no queue.
            if !inserts.replace(conn, row).await? {
                return Err(Error::not_enqueued(&row.pending.key()));
            }
        }
        enqueues.finish();
        let answer = |&(pending, _): &(&PendingMessage, Duration)| {
            record_of(pending).map_or(Ok(Enqueued::New), |record| Enqueued::duplicate_of(pending, record))
        };
        Ok(messages.iter().map(answer).collect())
    }

    /// Like [`claim_many`](Self::claim_many), but in one round trip if the message is new.
    async fn claim_one(
        &self,
        conn: &mut MySqlConnection,
        sql: &Qualified,
        group: &ConsumerGroup,
        delivery: Delivery,
    ) -> Result<Duplicates> {
        let (id, mut replies) = (delivery.id().as_uuid(), Replies::default());
        let claim = sql
            .records
            .claim_unless(&sql.pending.find_running(group, &[id]), group, delivery);
        match replies.collect(conn, claim).await {
            Ok(()) if replies.changed.last() == Some(&1) => Ok(Duplicates::new()),
            Ok(()) => self.claim_many(conn, sql, group, &[delivery]).await,
            Err(error) => {
                let claim = self.rejected(Target::of_enqueue(conn, &sql.records), group, delivery, error);
                Ok(duplicate(delivery, &claim.await?).into_iter().collect())
            }
        }
    }

    /// Claims the messages that are not running.
    async fn claim_many(
        &self,
        conn: &mut MySqlConnection,
        sql: &Qualified,
        group: &ConsumerGroup,
        deliveries: &[Delivery],
    ) -> Result<Duplicates> {
        let ids: Vec<Uuid> = deliveries.iter().map(|delivery| delivery.id().as_uuid()).collect();
        let find = ids.chunks(LIST_SIZE).map(|ids| sql.pending.find_running(group, ids));
        let running: Vec<Uuid> = script::run(conn, find.collect())
            .await
            .map_err(error::of_statement)?
            .ids()?;
        let mut found = find_records(conn, &sql.records, group, &running, ReadLock::None).await?;
        self.replicas.confirm(conn, found.primary).await?;

        let mut others = deliveries.to_vec();
        others.retain(|delivery| !found.records.contains_key(&delivery.id().as_uuid()));
        let claims = self
            .claim_batch(Target::of_enqueue(conn, &sql.records), group, &others)
            .await?;
        let duplicates = others
            .into_iter()
            .zip(claims)
            .filter_map(|(delivery, claim)| duplicate(delivery, &claim));
        found.records.extend(duplicates);
        Ok(found.records)
    }

    /// Needs another connection only if the store has had no transaction yet, and `conn` is not in the URL's database. The
    /// `USE` may then be the application's, or that of a hook of the pool.
    pub(super) async fn qualified_statements(&self, conn: &mut MySqlConnection) -> Result<&Qualified> {
        if self.sessions.qualified().is_err()
            && let Some(expected) = self.pool.connect_options().get_database()
        {
            let found = self.sessions.find_database(conn, Some(expected)).await;
            found.map_err(error::of_statement)?;
        }
        if self.sessions.qualified().is_err() {
            self.rollback(Box::pin(MySqlTx::open_urgently(&self.sessions)).await?)
                .await?;
        }
        self.sessions.qualified()
    }
}

const fn duplicate(delivery: Delivery, claim: &Claim) -> Option<(Uuid, Processed)> {
    match *claim {
        Claim::Duplicate(record) => Some((delivery.id().as_uuid(), record)),
        // A claim waits for other transactions, so nothing is in flight.
        Claim::New | Claim::InFlight(_) => None,
    }
}
