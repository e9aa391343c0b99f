//! Inserts records to claim messages, and reads the existing record when a claim hits a duplicate key.

use std::collections::HashMap;

use inbox_core::uuid::Uuid;
use inbox_core::{Claim, ConsumerGroup, Delivery, Error, ErrorKind, Processed, Result};
use sqlx::MySqlConnection;

use super::sql::RecordSql;
use super::{Claims, FoundRecords, RECORDS_PER_STATEMENT, find_records};
use crate::connection::script::{self, SendMode, parse};
use crate::error;
use crate::schema::fragments::{MAX_IN_LIST, ReadLock, ticks};
use crate::transaction::{Clock, MySqlTx};

/// The maximum number of messages in a batch, which keeps its statements far below the default `max_allowed_packet`.
pub(crate) const MAX_BATCH: usize = 10_000;

/// Where and why messages are claimed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Context {
    StoreTx,
    /// In the application's transaction, where we must not fix the snapshot (see `transaction::lookup`). The records
    /// table is the one in the connection's current database.
    CallerTx,
    /// For an enqueue, in a transaction that may belong to the application. Table names are qualified, batches are not
    /// prepared, and it does not matter whether a duplicate is unfinished.
    Enqueue,
}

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
    context: Context,
}

impl<'t> Claimer<'t> {
    pub(super) fn in_store_tx(claims: &'t Claims, tx: &'t mut MySqlTx, group: &'t ConsumerGroup) -> Self {
        Self {
            clock: tx.clock(),
            context: Context::StoreTx,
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
            context: Context::CallerTx,
        }
    }

    /// `sql` must have qualified table names.
    pub(crate) const fn for_enqueue(
        claims: &'t Claims,
        conn: &'t mut MySqlConnection,
        sql: &'t RecordSql,
        group: &'t ConsumerGroup,
    ) -> Self {
        Self {
            sql,
            context: Context::Enqueue,
            ..Self::in_caller_tx(claims, conn, group)
        }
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
        let mut duplicates = self.find_duplicates(&[id]).await?;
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
            let found = self.find_duplicates(&ignored).await?;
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

    /// Returns the existing records that a plain read finds, and takes shared locks on them.
    ///
    /// We lock the records with `INSERT IGNORE`, which takes a shared lock on each row that already exists. A locking
    /// `SELECT` would need one statement per record, because with an `IN` list it may also lock other rows and gaps.
    async fn lock_visible_records(&mut self, deliveries: &[Delivery]) -> Result<HashMap<Uuid, Processed>> {
        let ids: Vec<Uuid> = deliveries.iter().map(|delivery| delivery.id().as_uuid()).collect();
        // This read only saves statements, so the batch can do without it if there is no second connection.
        let seen = match self.context {
            Context::StoreTx => find_records(self.conn, self.sql, self.group, &ids, ReadLock::None).await?,
            Context::CallerTx => {
                let database = script::current_database(self.conn).await?.unwrap_or_default();
                self.look_up_in(&database, &ids).await.unwrap_or_default()
            }
            Context::Enqueue => self
                .claims
                .look_up(self.sql, self.group, &ids)
                .await
                .unwrap_or_default(),
        };
        let mut visible = deliveries.to_vec();
        visible.retain(|delivery| seen.records.contains_key(&delivery.id().as_uuid()));
        let inserted = self.insert_or_ignore(&visible, RECORDS_PER_STATEMENT).await?;
        if inserted.iter().any(|&rows| rows > 0) {
            let message = "a record was deleted while its message was being claimed; run the transaction again";
            return Err(Error::new(ErrorKind::Conflict, message));
        }
        self.confirm(seen).await
    }

    /// Runs `INSERT IGNORE` with `size` records per statement, and returns the number of rows that each statement
    /// inserted. Records that already exist get a shared lock.
    async fn insert_or_ignore(&mut self, deliveries: &[Delivery], size: usize) -> Result<Vec<u64>> {
        let send_mode = if self.context == Context::StoreTx {
            SendMode::Pipelined
        } else {
            SendMode::for_caller(self.claims.sessions.features_for_caller(self.conn).await?)
        };
        let insert = |deliveries| self.sql.claim_or_ignore(self.group, deliveries, self.clock);
        let inserts = deliveries.chunks(size).map(insert).collect();
        Ok(send_mode.run(self.conn, inserts).await?.changed)
    }

    /// Reads the existing records of duplicate messages, which the transaction has locked.
    async fn find_duplicates(&mut self, ids: &[Uuid]) -> Result<HashMap<Uuid, Processed>> {
        if self.context == Context::StoreTx {
            let found = find_records(self.conn, self.sql, self.group, ids, ReadLock::Shared).await?;
            return self.confirm(found).await;
        }
        let locks = ids.iter().map(|id| self.sql.lock(self.group, *id)).collect();
        let (mut found, mut database) = (FoundRecords::default(), None::<String>);
        for row in &script::run(self.conn, locks).await?.rows {
            found.add(row)?;
            database = parse(row, RecordSql::EXTRA_COLUMN)?;
        }
        if let (Context::CallerTx, Some(database)) = (self.context, database) {
            self.flag_unfinished(&database, ids, &mut found.records).await?;
        }
        self.confirm(found).await
    }

    /// Sets `is_unfinished` on the records that a handler's own `COMMIT` has stored. That takes plain reads of the
    /// witnesses, the marker rows that such a commit leaves behind.
    async fn flag_unfinished(
        &mut self,
        database: &str,
        ids: &[Uuid],
        records: &mut HashMap<Uuid, Processed>,
    ) -> Result<()> {
        match self.look_up_in(database, ids).await {
            Ok(committed) => {
                records.extend(committed.records.into_iter().filter(|(_, record)| record.is_unfinished));
                Ok(())
            }
            // Without a second connection, a locking read can still prove that there is no witness. Its gap locks can
            // cause a retryable deadlock, but that is better than failing every duplicate.
            Err(error) => {
                let times = records.values().filter_map(|record| record.at);
                let locks = times.map(|time| self.sql.witnesses.lock_at(ticks(time))).collect();
                let witnesses = script::run(self.conn, locks).await?.rows;
                if witnesses.is_empty() { Ok(()) } else { Err(error) }
            }
        }
    }

    /// Reads the committed records in `database` on a second connection.
    async fn look_up_in(&self, database: &str, ids: &[Uuid]) -> Result<FoundRecords> {
        let sql = RecordSql::new(&self.claims.sessions.schema.in_database(database));
        self.claims.look_up(&sql, self.group, ids).await
    }

    /// Waits until the records are durable, and returns them. A record can become visible before it has reached the
    /// disk or a replica.
    async fn confirm(&mut self, found: FoundRecords) -> Result<HashMap<Uuid, Processed>> {
        if !found.records.keys().all(|id| self.written.contains(id)) {
            self.claims.replicas.confirm(self.conn, found.server_id).await?;
        }
        Ok(found.records)
    }

    /// Inserts the records of all messages, or none.
    async fn insert_all(&mut self, deliveries: &[Delivery]) -> sqlx::Result<()> {
        if deliveries.is_empty() {
            return Ok(());
        }
        if self.context == Context::Enqueue {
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
