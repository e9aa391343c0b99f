//! Inserts records to claim messages, and reads the existing record when a claim hits a duplicate key.

use std::collections::HashMap;

use inbox_core::uuid::Uuid;
use inbox_core::{Claim, ConsumerGroup, Delivery, Error, ErrorKind, Processed, Result};
use sqlx::MySqlConnection;

use super::sql::RecordSql;
use super::{Claims, RECORDS_PER_STATEMENT, find_records};
use crate::connection::script::{self, Protocol, SendMode};
use crate::error;
use crate::schema::fragments::{MAX_IN_LIST, ReadLock};
use crate::transaction::{Clock, MySqlTx};

/// The maximum number of messages in a batch, which keeps its statements far below the default `max_allowed_packet`.
pub(crate) const MAX_BATCH: usize = 10_000;

/// Claims messages of one group in one transaction.
pub(crate) struct Claimer<'t> {
    claims: &'t Claims,
    conn: &'t mut MySqlConnection,
    sql: &'t RecordSql,
    group: &'t ConsumerGroup,
    /// The ids of the group's records that this transaction is known to have written. Before reporting a duplicate, we
    /// normally wait until its record is durable. We skip that wait for these records, which are not committed yet.
    written: &'t [Uuid],
    clock: Clock,
    /// Whether the transaction may belong to the application. Its connection may then have autocommit on, which makes
    /// it unsafe on Galera to send several writes in one request.
    is_caller_tx: bool,
    /// Whether a batch is inserted with a prepared statement or with literals.
    protocol: Protocol,
}

impl<'t> Claimer<'t> {
    pub(super) fn in_store_tx(claims: &'t Claims, tx: &'t mut MySqlTx, group: &'t ConsumerGroup) -> Self {
        Self {
            clock: tx.clock(),
            is_caller_tx: false,
            written: tx.written.get(group).map_or(&[], Vec::as_slice),
            ..Self::in_caller_tx(claims, &mut tx.conn, group)
        }
    }

    pub(crate) const fn in_caller_tx(
        claims: &'t Claims,
        conn: &'t mut MySqlConnection,
        group: &'t ConsumerGroup,
    ) -> Self {
        Self {
            claims,
            conn,
            sql: &claims.sql,
            group,
            written: &[],
            clock: Clock::Statement,
            is_caller_tx: true,
            protocol: Protocol::Prepared,
        }
    }

    /// Switches to the statements in `sql`, and makes batches use literals instead of prepared statements.
    pub(crate) const fn unprepared(mut self, sql: &'t RecordSql) -> Self {
        self.sql = sql;
        self.protocol = Protocol::Text;
        self
    }

    pub(crate) async fn claim(&mut self, delivery: Delivery) -> Result<Claim> {
        // A duplicate key error (1062) means that the record exists. The transaction stays usable, and holds a shared
        // lock on the record, so nobody can delete it before we read it. The alternatives are worse: INSERT IGNORE
        // hides other errors, and with ON DUPLICATE KEY UPDATE the driver cannot tell a new record from an existing
        // one.
        let insert = self.sql.claim(self.group, delivery);
        match insert.execute(&mut *self.conn).await {
            Ok(_) => Ok(Claim::New),
            Err(error) => self.resolve_rejected(delivery, error).await,
        }
    }

    /// Handles a failed `INSERT` of a record. Returns `Claim::Duplicate` if the record already exists, and `error`
    /// otherwise.
    pub(crate) async fn resolve_rejected(&mut self, delivery: Delivery, error: sqlx::Error) -> Result<Claim> {
        if !error::is_duplicate(&error) {
            return Err(error::of_statement(error));
        }
        let id = delivery.id().as_uuid();
        let mut duplicates = self.find_duplicates(&[id], ReadLock::Shared).await?;
        match duplicates.remove(&id) {
            Some(processed) => Ok(Claim::Duplicate(processed)),
            // No record exists, so the insert violated a unique key other than the primary key.
            None => Err(error::of_statement(error)),
        }
    }

    pub(crate) async fn claim_batch(&mut self, deliveries: &[Delivery]) -> Result<Vec<Claim>> {
        if deliveries.len() > MAX_BATCH {
            let message = format!("a batch has more than {MAX_BATCH} messages; claim them in smaller batches");
            return Err(Error::new(ErrorKind::InvalidInput, message));
        }
        let error = match self.insert_all(deliveries).await {
            Ok(()) => return Ok(vec![Claim::New; deliveries.len()]),
            Err(error) if error::is_duplicate(&error) => error,
            Err(error) => return Err(error::of_statement(error)),
        };
        // At least one message is a duplicate, so the INSERT wrote nothing. We now have to find out which:
        //
        // - For a large batch, look up the existing records, and retry the INSERT without those messages.
        // - For a small batch, or if that does not help, run one INSERT IGNORE per message. This saves a small batch
        //   the lookup's round trips.
        let mut duplicates = HashMap::new();
        if deliveries.len() > MAX_IN_LIST {
            duplicates = self.lock_visible_records(deliveries).await?;
        }
        let mut others = deliveries.to_vec();
        others.retain(|delivery| !duplicates.contains_key(&delivery.id().as_uuid()));
        if duplicates.is_empty() || !script::is_inserted(self.insert_all(&others).await)? {
            let inserted = self.insert_or_ignore(&others, 1).await?;
            let ignored = others.iter().zip(inserted).filter(|(_, inserted)| *inserted == 0);
            let ignored: Vec<Uuid> = ignored.map(|(delivery, _)| delivery.id().as_uuid()).collect();
            let found = self.find_duplicates(&ignored, ReadLock::Shared).await?;
            if found.len() < ignored.len() {
                // INSERT IGNORE skipped a message that has no record, so it must have hidden some other error.
                return Err(error::of_statement(error));
            }
            duplicates.extend(found);
        }
        let record_of = |delivery: &Delivery| duplicates.get(&delivery.id().as_uuid()).copied();
        let claim = |delivery| record_of(delivery).map_or(Claim::New, Claim::Duplicate);
        Ok(deliveries.iter().map(claim).collect())
    }

    /// Returns the existing records that this transaction can see, and takes shared locks on them.
    ///
    /// We lock the records with `INSERT IGNORE`, which takes a shared lock on each row that already exists. A locking
    /// `SELECT` would need one statement per record, because with an `IN` list it may also lock other rows and gaps.
    async fn lock_visible_records(&mut self, deliveries: &[Delivery]) -> Result<HashMap<Uuid, Processed>> {
        let mut ids: Vec<Uuid> = deliveries.iter().map(|delivery| delivery.id().as_uuid()).collect();
        let seen = find_records(self.conn, self.sql, self.group, &ids, ReadLock::None).await?;
        ids.retain(|id| seen.records.contains_key(id));
        let mut visible = deliveries.to_vec();
        visible.retain(|delivery| seen.records.contains_key(&delivery.id().as_uuid()));
        let inserted = self.insert_or_ignore(&visible, RECORDS_PER_STATEMENT).await?;
        // At READ UNCOMMITTED, the first read may have returned uncommitted records. Taking the locks waited for their
        // writers to finish, so this second read returns only committed records.
        let locked = self.find_duplicates(&ids, ReadLock::None).await?;
        if inserted.iter().any(|&rows| rows > 0) || locked.len() < ids.len() {
            let message = "a record was deleted while its message was being claimed; run the transaction again";
            return Err(Error::new(ErrorKind::Conflict, message));
        }
        Ok(locked)
    }

    /// Runs `INSERT IGNORE` with `size` records per statement, and returns the number of rows that each statement
    /// inserted. Records that already exist get a shared lock.
    async fn insert_or_ignore(&mut self, deliveries: &[Delivery], size: usize) -> Result<Vec<u64>> {
        let send_mode = if self.is_caller_tx {
            self.claims.sessions.send_mode_for_caller(self.conn).await?
        } else {
            SendMode::Pipelined
        };
        let insert = |deliveries| self.sql.claim_or_ignore(self.group, deliveries, self.clock);
        let inserts = deliveries.chunks(size).map(insert).collect();
        Ok(send_mode.run(self.conn, inserts).await?.changed)
    }

    /// Reads the existing records of duplicate messages, and waits until those records are durable. A record can become
    /// visible before it has reached the disk or a replica.
    async fn find_duplicates(&mut self, ids: &[Uuid], lock: ReadLock) -> Result<HashMap<Uuid, Processed>> {
        let found = find_records(self.conn, self.sql, self.group, ids, lock).await?;
        if !ids.iter().all(|id| self.written.contains(id)) {
            self.claims.replicas.confirm(self.conn, found.server_id).await?;
        }
        Ok(found.records)
    }

    /// Inserts the records of all messages, or none.
    async fn insert_all(&mut self, deliveries: &[Delivery]) -> sqlx::Result<()> {
        if deliveries.is_empty() {
            return Ok(());
        }
        if self.protocol == Protocol::Text {
            let insert = self.sql.claim_in_script(self.group, deliveries, self.clock);
            return script::try_run(self.conn, vec![insert]).await.map(drop);
        }
        // Cache the prepared statement only for common batch sizes, because the server limits the number of prepared
        // statements.
        let is_round = deliveries.len().is_multiple_of(10) || deliveries.len().is_power_of_two();
        let mut insert = self.sql.claim_all(self.group, deliveries, self.clock);
        let inserted = insert.build().persistent(is_round).execute(&mut *self.conn).await;
        inserted.map(drop)
    }
}
