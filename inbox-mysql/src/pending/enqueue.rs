//! Enqueues messages in the application's transaction. The application may have sent `USE`, so all table names are
//! qualified.
//!
//! The enqueued id may belong to a pending message that a handler is processing right now. That handler's transaction
//! has locked the message's record, so claiming the id would block. We therefore first check whether one of the
//! messages is [running](crate::transaction::running). If so, we read the records on a second connection, and report
//! those messages as duplicates without claiming them.
//!
//! This module prepares no statements, because an application may cancel an enqueue. If sqlx is cancelled while
//! preparing a statement, the connection hangs later.

use std::collections::HashMap;
use std::time::Duration;

use inbox_core::store::UnfinishedEnqueues;
use inbox_core::uuid::Uuid;
use inbox_core::{Claim, ConsumerGroup, Delivery, Enqueued, Error, PendingMessage, Processed, Result};
use sqlx::MySqlConnection;

use super::PendingMessages;
use super::insert::{Inserts, NewRow};
use super::sql::Statements;
use crate::claim::{Claimer, FoundRecords, RecordSql};
use crate::connection::script::{self, Replies, SendMode, parse};
use crate::connection::server::Features;
use crate::schema::Schema;
use crate::transaction::running::may_be_running;

/// The number of messages that one statement claims.
const CLAIMS_PER_STATEMENT: usize = 1_000;

/// The records that already existed before the enqueue, by message id.
type Duplicates = HashMap<Uuid, Processed>;

/// Statements with database-qualified table names, which still work after a handler has sent `USE`.
pub(super) struct QualifiedSql {
    schema: Schema,
    pub(super) records: RecordSql,
    pub(super) pending: Statements,
}

impl PendingMessages {
    /// Claims the messages and inserts a pending row for each new one.
    ///
    /// If the call is interrupted between those two writes, committing would store a record without its message.
    /// `enqueues` counts the calls that have not finished, so that the commit can be refused.
    pub(crate) async fn enqueue(
        &self,
        conn: &mut MySqlConnection,
        enqueues: &mut UnfinishedEnqueues,
        messages: &[(&PendingMessage, Duration)],
    ) -> Result<Vec<Result<Enqueued>>> {
        let Some((PendingMessage { group, .. }, _)) = messages.first() else {
            return Ok(Vec::new());
        };
        let sql = self.qualified_statements(conn).await?;
        let mut rows = NewRow::all(messages);
        let features = self.sessions.features_for_caller(conn).await?;
        let send_mode = SendMode::for_caller(features);
        let inserts = Inserts::as_text(conn, &sql.pending, send_mode, &rows).await?;

        let mut deliveries: Vec<Delivery> = rows.iter().map(|row| row.pending.delivery()).collect();
        deliveries.sort_unstable_by_key(|delivery| delivery.id().as_uuid());
        let mut duplicates = Duplicates::new();
        enqueues.begin();
        for deliveries in deliveries.chunks(CLAIMS_PER_STATEMENT) {
            duplicates.extend(match deliveries {
                [delivery] if messages.len() == 1 && send_mode == SendMode::Pipelined => {
                    self.claim_one(conn, sql, features, group, *delivery).await?
                }
                _ => self.claim_many(conn, sql, features, group, deliveries).await?,
            });
        }
        let record_of = |pending: &PendingMessage| duplicates.get(&pending.message.id.as_uuid()).copied();

        rows.retain(|row| record_of(row.pending).is_none());
        let inserted = inserts.insert_new(conn, &mut rows).await?;
        for row in &rows[inserted..] {
            // The bulk insert stopped at a duplicate key, so insert the rest one by one. These messages had no record,
            // so an existing row can only be a lease on a message that the broker still has. Such a row is not queued
            // under an ordering key, so replacing it affects no other message.
            if !inserts.replace(conn, row).await? {
                return Err(Error::not_enqueued(&row.pending.key()));
            }
        }
        enqueues.finish();
        let outcome = |&(pending, _): &(&PendingMessage, Duration)| {
            record_of(pending).map_or(Ok(Enqueued::New), |record| Enqueued::duplicate_of(pending, record))
        };
        Ok(messages.iter().map(outcome).collect())
    }

    /// Like [`claim_many`](Self::claim_many), but in one round trip if the message is new.
    async fn claim_one(
        &self,
        conn: &mut MySqlConnection,
        sql: &QualifiedSql,
        features: Features,
        group: &ConsumerGroup,
        delivery: Delivery,
    ) -> Result<Duplicates> {
        let mut replies = Replies::default();
        let running = may_be_running(features, &sql.schema, group, &[delivery.id().as_uuid()]);
        let claim = sql.records.claim_unless(&running, group, delivery);
        match replies.collect(conn, claim).await {
            Ok(()) if replies.changed.last() == Some(&1) => Ok(Duplicates::new()),
            Ok(()) => self.claim_many(conn, sql, features, group, &[delivery]).await,
            Err(error) => {
                let mut claimer = Claimer::for_enqueue(&self.claims, conn, &sql.records, group);
                let claim = claimer.resolve_rejected(delivery, error).await?;
                Ok(duplicate(delivery, &claim).into_iter().collect())
            }
        }
    }

    /// Claims the messages and returns the duplicates. A message that a handler is processing right now is reported as
    /// a duplicate without being claimed, because the claim would block until that handler finishes.
    async fn claim_many(
        &self,
        conn: &mut MySqlConnection,
        sql: &QualifiedSql,
        features: Features,
        group: &ConsumerGroup,
        deliveries: &[Delivery],
    ) -> Result<Duplicates> {
        let ids: Vec<Uuid> = deliveries.iter().map(|delivery| delivery.id().as_uuid()).collect();
        let any_running = format!("SELECT {}", may_be_running(features, &sql.schema, group, &ids));
        let mut found = FoundRecords::default();
        if parse(&script::run(conn, vec![any_running]).await?.rows[0], 0)? {
            // If there is no second connection, the claim below waits for the handler.
            found = self.claims.look_up(&sql.records, group, &ids).await.unwrap_or_default();
            self.claims.replicas.confirm(conn, found.server_id).await?;
        }

        let mut others = deliveries.to_vec();
        others.retain(|delivery| !found.records.contains_key(&delivery.id().as_uuid()));
        let mut claimer = Claimer::for_enqueue(&self.claims, conn, &sql.records, group);
        let claims = claimer.claim_batch(&others).await?;
        for (delivery, claim) in others.into_iter().zip(&claims) {
            found.records.extend(duplicate(delivery, claim));
        }
        Ok(found.records)
    }

    /// Returns the statements with table names qualified by the pool's database.
    ///
    /// If the store has not begun a transaction yet, that database is still unknown. We use the database of `conn` if
    /// it is the one named in the pool's URL. Otherwise either a pool hook or the application has sent `USE`. We cannot
    /// tell which, so we ask a second connection.
    pub(super) async fn qualified_statements(&self, conn: &mut MySqlConnection) -> Result<&QualifiedSql> {
        if let Some(sql) = self.qualified.get() {
            return Ok(sql);
        }
        let schema = if let Ok(database) = self.sessions.database() {
            database.schema.clone()
        } else if let Some(name) = script::current_database(conn).await?
            && self.sessions.connections.pool.connect_options().get_database() == Some(&name)
        {
            self.sessions.schema.in_database(&name)
        } else {
            Box::pin(self.sessions.begin_urgently()).await?.roll_back().await?;
            self.sessions.database()?.schema.clone()
        };
        Ok(self.qualified.get_or_init(|| QualifiedSql {
            records: RecordSql::new(&schema),
            pending: Statements::new(&schema.pending),
            schema,
        }))
    }
}

const fn duplicate(delivery: Delivery, claim: &Claim) -> Option<(Uuid, Processed)> {
    match *claim {
        Claim::Duplicate(record) => Some((delivery.id().as_uuid(), record)),
        // `InFlight` cannot occur here, because a MySQL claim blocks until the competing transaction ends.
        Claim::New | Claim::InFlight(_) => None,
    }
}
