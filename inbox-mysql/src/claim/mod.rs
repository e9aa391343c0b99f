//! Claims messages with a plain `INSERT`, in the same transaction as the handler's changes.

use std::collections::HashMap;
use std::time::Duration;

use inbox_core::uuid::Uuid;
use inbox_core::{
    Checkpoints, Claim, ClaimIn, ConsumerGroup, Delivery, Error, ErrorKind, Fingerprint, InboxStore, Key, Processed,
    Result, Transactions, async_trait, from_ticks,
};
use sqlx::{MySql, MySqlConnection, Transaction};

use crate::replicas::Primary;
use crate::script::{self, Protocol, Replies, Sending, get, parse};
use crate::sql::{Clock, LIST_SIZE, ReadLock, Records, bind_key, keyed, query};
use crate::store::MySqlInbox;
use crate::tx::MySqlTx;
use crate::unfinished::Times;
use crate::{error, unfinished};

/// The maximum number of messages in a batch. Its statements are then far below the default `max_allowed_packet`.
pub(crate) const MAX_BATCH: usize = 10_000;

/// The number of records that one statement reads without a lock, or locks by inserting them again.
const RECORDS_PER_STATEMENT: usize = 500;

/// More than the bytes that are sent along with an answer.
const ANSWER_OVERHEAD: usize = 512;

/// Records, and where they were read.
#[derive(Default)]
pub(crate) struct Found {
    pub(crate) records: HashMap<Uuid, Processed>,
    pub(crate) primary: Option<Primary>,
}

/// The transaction of a claim.
pub(crate) struct Target<'t> {
    conn: &'t mut MySqlConnection,
    sql: &'t Records,
    /// The records of the group that the transaction is known to have written.
    written: &'t [Uuid],
    clock: Clock,
    /// Whether autocommit may be on.
    is_callers: bool,
    /// That of a batch.
    protocol: Protocol,
}

impl<'t> Target<'t> {
    fn of_store(tx: &'t mut MySqlTx, sql: &'t Records, group: &ConsumerGroup) -> Self {
        Self {
            clock: tx.clock(),
            is_callers: false,
            protocol: Protocol::Prepared,
            conn: &mut tx.conn,
            sql,
            written: tx.written.get(group).map_or(&[], Vec::as_slice),
        }
    }

    const fn of_caller(conn: &'t mut MySqlConnection, sql: &'t Records) -> Self {
        Self {
            conn,
            sql,
            written: &[],
            clock: Clock::Statement,
            is_callers: true,
            protocol: Protocol::Prepared,
        }
    }

    pub(crate) const fn of_enqueue(conn: &'t mut MySqlConnection, sql: &'t Records) -> Self {
        Self {
            protocol: Protocol::Text,
            ..Self::of_caller(conn, sql)
        }
    }

    /// Inserts the records of all messages, or none.
    async fn insert_all(&mut self, group: &ConsumerGroup, deliveries: &[Delivery]) -> sqlx::Result<()> {
        if deliveries.is_empty() {
            return Ok(());
        }
        if self.protocol == Protocol::Text {
            let insert = self.sql.claim_all_in_script(group, deliveries, self.clock);
            return script::run(self.conn, vec![insert]).await.map(drop);
        }
        // Keep the prepared statement only for round sizes, because a server allows a limited number of them.
        let is_round = deliveries.len().is_multiple_of(10) || deliveries.len().is_power_of_two();
        let mut insert = self.sql.claim_all(group, deliveries, self.clock);
        let inserted = insert.build().persistent(is_round).execute(&mut *self.conn).await;
        inserted.map(drop)
    }
}

impl MySqlInbox {
    async fn claim(&self, tx: Target<'_>, group: &ConsumerGroup, delivery: Delivery) -> Result<Claim> {
        // Error 1062 says that there is a record. The server then keeps a shared lock on this record, so that nobody can
        // delete it before the claim has read it. The transaction stays usable. The alternatives are worse: INSERT IGNORE
        // hides other errors, and with ON DUPLICATE KEY UPDATE, the driver cannot distinguish a new record from an
        // existing one.
        let insert = tx.sql.claim(group, delivery);
        match insert.execute(&mut *tx.conn).await {
            Ok(_) => Ok(Claim::New),
            Err(error) => self.rejected(tx, group, delivery, error).await,
        }
    }

    /// Claims a message in a transaction of the store. Its witness shares the round trip.
    async fn claim_in_own(&self, tx: &mut MySqlTx, group: &ConsumerGroup, delivery: Delivery) -> Result<Claim> {
        let sql = &self.sql.records;
        if tx.traces.is_none() {
            return self.claim(Target::of_store(tx, sql, group), group, delivery).await;
        }
        let (mut replies, script) = (Replies::default(), tx.claim_script(sql, group, delivery)?);
        match replies.collect(&mut tx.conn, script).await {
            Ok(()) => Ok(Claim::New),
            Err(error) if replies.changed.is_empty() => {
                self.rejected(Target::of_store(tx, sql, group), group, delivery, error)
                    .await
            }
            Err(error) => Err(error::of_statement(error)),
        }
    }

    /// Returns the answer to a claim whose record the server has rejected.
    pub(crate) async fn rejected(
        &self,
        mut tx: Target<'_>,
        group: &ConsumerGroup,
        delivery: Delivery,
        error: sqlx::Error,
    ) -> Result<Claim> {
        if !error::is_duplicate(&error) {
            return Err(error::of_statement(error));
        }
        let id = delivery.id().as_uuid();
        let mut duplicates = self.find_duplicates(&mut tx, group, &[id], ReadLock::Shared).await?;
        match duplicates.remove(&id) {
            Some(processed) => Ok(Claim::Duplicate(processed)),
            // Another unique key has rejected the record.
            None => Err(error::of_statement(error)),
        }
    }

    pub(crate) async fn claim_batch(
        &self,
        mut tx: Target<'_>,
        group: &ConsumerGroup,
        deliveries: &[Delivery],
    ) -> Result<Vec<Claim>> {
        if deliveries.len() > MAX_BATCH {
            let message = format!("a batch has more than {MAX_BATCH} messages; claim them in smaller batches");
            return Err(Error::new(ErrorKind::InvalidInput, message));
        }
        let error = match tx.insert_all(group, deliveries).await {
            Ok(()) => return Ok(vec![Claim::New; deliveries.len()]),
            Err(error) if error::is_duplicate(&error) => error,
            Err(error) => return Err(error::of_statement(error)),
        };
        // At least one message is a duplicate, so the statement has inserted nothing. A small batch saves the round trips
        // of a look at the records.
        let mut duplicates = HashMap::new();
        if deliveries.len() > LIST_SIZE {
            duplicates = self.lock_visible_records(&mut tx, group, deliveries).await?;
        }
        let mut others = deliveries.to_vec();
        others.retain(|delivery| !duplicates.contains_key(&delivery.id().as_uuid()));
        if duplicates.is_empty() || !script::is_inserted(tx.insert_all(group, &others).await)? {
            let inserted = self.insert_or_ignore(&mut tx, group, &others, 1).await?;
            let ignored = others.iter().zip(inserted).filter(|(_, inserted)| *inserted == 0);
            let ignored: Vec<Uuid> = ignored.map(|(delivery, _)| delivery.id().as_uuid()).collect();
            let found = self.find_duplicates(&mut tx, group, &ignored, ReadLock::Shared).await?;
            if found.len() < ignored.len() {
                // The server has ignored a row for another reason.
                return Err(error::of_statement(error));
            }
            duplicates.extend(found);
        }
        let records = deliveries
            .iter()
            .map(|delivery| duplicates.get(&delivery.id().as_uuid()));
        Ok(records
            .map(|record| record.copied().map_or(Claim::New, Claim::Duplicate))
            .collect())
    }

    /// Returns the records that the transaction sees, and locks them as a rejected claim does.
    ///
    /// A read with a lock would need a statement per record: for a list, the server may lock other rows and gaps, too.
    async fn lock_visible_records(
        &self,
        tx: &mut Target<'_>,
        group: &ConsumerGroup,
        deliveries: &[Delivery],
    ) -> Result<HashMap<Uuid, Processed>> {
        let mut ids: Vec<Uuid> = deliveries.iter().map(|delivery| delivery.id().as_uuid()).collect();
        let seen = find_records(tx.conn, tx.sql, group, &ids, ReadLock::None)
            .await?
            .records;
        ids.retain(|id| seen.contains_key(id));
        let mut visible = deliveries.to_vec();
        visible.retain(|delivery| seen.contains_key(&delivery.id().as_uuid()));
        let inserted = self
            .insert_or_ignore(tx, group, &visible, RECORDS_PER_STATEMENT)
            .await?;
        // Only now are they certainly committed, whatever the isolation level is.
        let locked = self.find_duplicates(tx, group, &ids, ReadLock::None).await?;
        if inserted.iter().any(|&rows| rows > 0) || locked.len() < ids.len() {
            let message = "a record was deleted while its message was being claimed; run the transaction again";
            return Err(Error::new(ErrorKind::Conflict, message));
        }
        Ok(locked)
    }

    /// Inserts records in statements of this size. Returns how many each has inserted, and locks the others.
    async fn insert_or_ignore(
        &self,
        tx: &mut Target<'_>,
        group: &ConsumerGroup,
        deliveries: &[Delivery],
        size: usize,
    ) -> Result<Vec<u64>> {
        let sending = if tx.is_callers {
            self.sending_for_caller(tx.conn).await?
        } else {
            Sending::Together
        };
        let insert = |deliveries| tx.sql.claim_or_ignore(group, deliveries, tx.clock);
        let inserts = deliveries.chunks(size).map(insert).collect();
        let replies = sending.run(tx.conn, inserts).await;
        Ok(replies.map_err(error::of_statement)?.changed)
    }

    pub(crate) async fn sending_for_caller(&self, conn: &mut MySqlConnection) -> Result<Sending> {
        let sending = self.sessions.sending_for_caller(conn).await;
        sending.map_err(error::of_statement)
    }

    /// Reads the records that have rejected claims, and waits until they are durable.
    async fn find_duplicates(
        &self,
        tx: &mut Target<'_>,
        group: &ConsumerGroup,
        ids: &[Uuid],
        lock: ReadLock,
    ) -> Result<HashMap<Uuid, Processed>> {
        let found = find_records(tx.conn, tx.sql, group, ids, lock).await?;
        if !ids.iter().all(|id| tx.written.contains(id)) {
            self.replicas.confirm(tx.conn, found.primary).await?;
        }
        Ok(found.records)
    }
}

pub(crate) async fn find_records(
    conn: &mut MySqlConnection,
    sql: &Records,
    group: &ConsumerGroup,
    ids: &[Uuid],
    lock: ReadLock,
) -> Result<Found> {
    let size = match lock {
        ReadLock::None => RECORDS_PER_STATEMENT,
        ReadLock::Shared | ReadLock::Exclusive => 1,
    };
    let find = ids.chunks(size).map(|ids| sql.find(group, ids, lock)).collect();
    let (mut found, mut with_witness) = (Found::default(), Times::new());
    for row in &script::run(conn, find).await.map_err(error::of_statement)?.rows {
        let time: Option<i64> = get(row, 1)?;
        let fingerprint: Option<Uuid> = get(row, 2)?;
        let processed = Processed::new(
            time.and_then(|time| from_ticks(time, Duration::from_micros(1))),
            fingerprint.map(|uuid| Fingerprint::from_bytes(uuid.into_bytes())),
        );
        found.records.insert(get(row, 0)?, processed);
        found.primary = get::<Option<i64>>(row, 3)?.map(Primary);
        if parse(row, 4)? {
            with_witness.extend(time);
        }
    }
    if !with_witness.is_empty() {
        for id in unfinished::find(conn, sql, group, &with_witness).await? {
            found.records.entry(id).and_modify(|record| record.is_unfinished = true);
        }
    }
    Ok(found)
}

/// Remembers which witnesses may no longer be needed when `tx` has parked these messages.
fn remember_unfinished(tx: &mut MySqlTx, claims: &[Claim]) {
    let records = claims.iter().filter_map(|claim| match claim {
        Claim::Duplicate(processed) => Some(processed),
        _ => None,
    });
    tx.unfinished.extend(unfinished::times(records));
}

#[async_trait]
impl InboxStore for MySqlInbox {
    type Tx = MySqlTx;

    /// Takes one round trip for a new message, and two for a duplicate. With semi-synchronous replication, a duplicate
    /// also waits for a replica.
    async fn try_claim(&self, tx: &mut MySqlTx, group: &ConsumerGroup, delivery: Delivery) -> Result<Claim> {
        let claim = self.claim_in_own(tx, group, delivery).await;
        let claim = tx.close_if_broken(claim)?;
        if claim.is_new() {
            tx.remember_claim(group, delivery);
        }
        remember_unfinished(tx, std::slice::from_ref(&claim));
        Ok(claim)
    }

    /// Takes one round trip if all messages are new, and three otherwise, or about five for more than 100 messages. Takes one
    /// more to prepare the statement, unless the size of the batch is a multiple of ten or a power of two.
    async fn try_claim_batch(
        &self,
        tx: &mut MySqlTx,
        group: &ConsumerGroup,
        deliveries: &[Delivery],
    ) -> Result<Vec<Claim>> {
        let claims = self
            .claim_batch(Target::of_store(tx, &self.sql.records, group), group, deliveries)
            .await;
        let claims = tx.close_if_broken(claims)?;
        let new = deliveries.iter().zip(&claims).filter(|(_, claim)| claim.is_new());
        let new: Vec<Uuid> = new.map(|(delivery, _)| delivery.id().as_uuid()).collect();
        tx.add_witness(group, &new, new.len()).await?;
        tx.remember(group, new);
        remember_unfinished(tx, &claims);
        Ok(claims)
    }

    async fn write_answer(&self, tx: &mut MySqlTx, key: &Key, answer: &[u8]) -> Result<()> {
        let checked = script::check_size(&mut tx.conn, "the answer", answer.len() + ANSWER_OVERHEAD).await;
        tx.close_if_broken(checked)?;
        let write = bind_key(query(&self.sql.records.write_answer).bind(answer), key);
        let written = write.execute(&mut *tx.conn).await;
        let written = written.map_err(|error| error::of_answer(error, &self.sql.schema.table));
        tx.close_if_broken(written.map(drop))
    }

    async fn find_answer(&self, key: &Key) -> Result<Option<Vec<u8>>> {
        let mut tx = self.begin_own().await?;
        let rows = keyed(&self.sql.records.find_answer, key).fetch_all(&mut *tx.conn).await;
        let rows = rows.map_err(|error| error::of_answer(error, &self.sql.schema.table))?;
        let mut answer = None;
        if let Some(row) = rows.first() {
            answer = get(row, 0)?;
            let primary = get::<Option<i64>>(row, 1)?.map(Primary);
            self.replicas.confirm(&mut tx.conn, primary).await?;
        }
        self.rollback(tx).await?;
        Ok(answer)
    }

    fn checkpoints(&self) -> Option<&dyn Checkpoints> {
        Some(self)
    }
}

/// Claims messages in a transaction that you began with sqlx. If this is a savepoint, write the effects in the same
/// savepoint.
///
/// After a deadlock, the server has rolled back the **whole** transaction, but it accepts further statements, and
/// commits them. So if a claim or one of your statements fails, do not continue: run the transaction again.
#[async_trait]
impl<'c> ClaimIn<Transaction<'c, MySql>> for MySqlInbox {
    async fn claim_in(
        &self,
        tx: &mut Transaction<'c, MySql>,
        group: &ConsumerGroup,
        delivery: Delivery,
    ) -> Result<Claim> {
        self.claim(Target::of_caller(tx, &self.sql.records), group, delivery)
            .await
    }

    async fn claim_batch_in(
        &self,
        tx: &mut Transaction<'c, MySql>,
        group: &ConsumerGroup,
        deliveries: &[Delivery],
    ) -> Result<Vec<Claim>> {
        self.claim_batch(Target::of_caller(tx, &self.sql.records), group, deliveries)
            .await
    }
}
