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
use crate::script::{self, Replies, Sending, get, parse};
use crate::sql::{Clock, ReadLock, Records, bind_key, keyed, query};
use crate::store::MySqlInbox;
use crate::tx::MySqlTx;
use crate::unfinished::Times;
use crate::{error, unfinished};

/// The maximum number of messages in a batch. Its statements are then far below the default `max_allowed_packet`.
pub(crate) const MAX_BATCH: usize = 10_000;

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
}

impl<'t> Target<'t> {
    fn of_store(tx: &'t mut MySqlTx, sql: &'t Records, group: &ConsumerGroup) -> Self {
        Self {
            clock: tx.clock(),
            is_callers: false,
            conn: &mut tx.conn,
            sql,
            written: tx.written.get(group).map_or(&[], Vec::as_slice),
        }
    }

    pub(crate) const fn of_caller(conn: &'t mut MySqlConnection, sql: &'t Records) -> Self {
        Self {
            conn,
            sql,
            written: &[],
            clock: Clock::Statement,
            is_callers: true,
        }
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
        tx: Target<'_>,
        group: &ConsumerGroup,
        delivery: Delivery,
        error: sqlx::Error,
    ) -> Result<Claim> {
        if !error::is_duplicate(&error) {
            return Err(error::of_statement(error));
        }
        let id = delivery.id().as_uuid();
        match self.find_duplicates(tx, group, &[id]).await?.remove(&id) {
            Some(processed) => Ok(Claim::Duplicate(processed)),
            // Another unique key has rejected the record.
            None => Err(error::of_statement(error)),
        }
    }

    pub(crate) async fn claim_batch(
        &self,
        tx: Target<'_>,
        group: &ConsumerGroup,
        deliveries: &[Delivery],
    ) -> Result<Vec<Claim>> {
        if deliveries.len() > MAX_BATCH {
            let message = format!("a batch has more than {MAX_BATCH} messages; claim them in smaller batches");
            return Err(Error::new(ErrorKind::InvalidInput, message));
        }
        if deliveries.is_empty() {
            return Ok(Vec::new());
        }
        // Keep the prepared statement only for round sizes, because a server allows a limited number of them.
        let is_round = deliveries.len().is_multiple_of(10) || deliveries.len().is_power_of_two();
        let mut insert = tx.sql.claim_all(group, deliveries, tx.clock);
        let error = match insert.build().persistent(is_round).execute(&mut *tx.conn).await {
            Ok(_) => return Ok(vec![Claim::New; deliveries.len()]),
            Err(error) if error::is_duplicate(&error) => error,
            Err(error) => return Err(error::of_statement(error)),
        };
        // At least one message is a duplicate, so the statement has inserted nothing. Insert them one by one.
        let insert = |delivery: &Delivery| tx.sql.claim_or_ignore(group, *delivery, tx.clock);
        let sending = if tx.is_callers {
            self.sending_for_caller(tx.conn).await?
        } else {
            Sending::Together
        };
        let replies = sending.run(tx.conn, deliveries.iter().map(insert).collect()).await;
        let mut ignored = Vec::new();
        for (delivery, inserted) in deliveries.iter().zip(replies.map_err(error::of_statement)?.changed) {
            if inserted == 0 {
                ignored.push(delivery.id().as_uuid());
            }
        }
        let duplicates = self.find_duplicates(tx, group, &ignored).await?;
        if duplicates.len() < ignored.len() {
            // The server has ignored a row for another reason.
            return Err(error::of_statement(error));
        }
        let records = deliveries
            .iter()
            .map(|delivery| duplicates.get(&delivery.id().as_uuid()));
        Ok(records
            .map(|record| record.copied().map_or(Claim::New, Claim::Duplicate))
            .collect())
    }

    pub(crate) async fn sending_for_caller(&self, conn: &mut MySqlConnection) -> Result<Sending> {
        let sending = self.sessions.sending_for_caller(conn).await;
        sending.map_err(error::of_statement)
    }

    /// Reads the records that have rejected claims, and waits until they are durable.
    async fn find_duplicates(
        &self,
        tx: Target<'_>,
        group: &ConsumerGroup,
        ids: &[Uuid],
    ) -> Result<HashMap<Uuid, Processed>> {
        let found = find_records(tx.conn, tx.sql, group, ids, ReadLock::Shared).await?;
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
    let find = ids.iter().map(|id| sql.find(group, *id, lock)).collect();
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

    /// Takes one round trip if all messages are new, and three otherwise. Takes one more to prepare the statement,
    /// unless the size of the batch is a multiple of ten or a power of two.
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
        let mut tx = self.begin().await?;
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
