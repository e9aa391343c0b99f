//! Claims messages with a plain `INSERT`, in the same transaction as the handler's changes.

mod insert;
mod sql;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use inbox_core::uuid::Uuid;
use inbox_core::{Claim, ConsumerGroup, Delivery, Fingerprint, Key, Processed, Result, from_ticks};
use sqlx::MySqlConnection;
use sqlx::mysql::MySqlRow;

pub(crate) use self::insert::{Claimer, MAX_BATCH};
pub(crate) use self::sql::RecordSql;
use crate::connection::script::{self, Replies, columns, parse};
use crate::error;
use crate::schema::fragments::{MICROSECOND, ReadLock, bind_key, keyed, query, ticks};
use crate::transaction::unfinished::{self, RecordTimes};
use crate::transaction::{MySqlTx, Replicas, ServerId, Sessions};

/// The number of records per statement in a non-locking read, or in an `INSERT IGNORE` that locks existing records.
const RECORDS_PER_STATEMENT: usize = 500;

/// An upper bound on the bytes that a request needs to store a handler's response, not counting the response itself.
const ANSWER_OVERHEAD: usize = 512;

/// The records that a lookup found, and the id of the server that returned them.
#[derive(Default)]
pub(crate) struct FoundRecords {
    pub(crate) records: HashMap<Uuid, Processed>,
    pub(crate) server_id: Option<ServerId>,
}

impl FoundRecords {
    /// Adds a row of [`RecordSql::find`] or [`RecordSql::lock`], and returns its record.
    fn add(&mut self, row: &MySqlRow) -> Result<Processed> {
        let (id, time, fingerprint, server_id): (Uuid, Option<i64>, Option<Uuid>, Option<i64>) = columns(row)?;
        let processed = Processed::new(
            time.and_then(|time| from_ticks(time, MICROSECOND)),
            fingerprint.map(|uuid| Fingerprint::from_bytes(uuid.into_bytes())),
        );
        self.records.insert(id, processed);
        self.server_id = server_id.map(ServerId);
        Ok(processed)
    }
}

/// The part of the store that writes and reads records.
pub(crate) struct Claims {
    sessions: Arc<Sessions>,
    pub(crate) sql: RecordSql,
    pub(crate) replicas: Replicas,
}

impl Claims {
    pub(crate) fn new(sessions: &Arc<Sessions>) -> Result<Self> {
        Ok(Self {
            sessions: Arc::clone(sessions),
            sql: RecordSql::new(&sessions.schema),
            replicas: Replicas::new(Arc::clone(sessions))?,
        })
    }

    /// Begins a transaction and, if `claim` is given, claims that message in the same request.
    ///
    /// Returns the transaction and whether the message was claimed. If it was not, the caller must claim it separately.
    pub(crate) async fn begin_with(
        &self,
        idle_limit: Option<Duration>,
        claim: Option<(&ConsumerGroup, Delivery)>,
    ) -> Result<(MySqlTx, bool)> {
        if let Some((group, delivery)) = claim {
            let conn = self.sessions.acquire().await?;
            let begin = async {
                let mut tx = MySqlTx::prepare(&self.sessions, conn, idle_limit).await?;
                let script = self.script(&tx, group, delivery)?;
                let is_new = tx.start(Some(&script)).await?;
                if is_new {
                    track_new_claim(&mut tx, group, delivery);
                }
                Ok((tx, is_new))
            };
            match begin.await {
                // We cannot tell whether the begin or the claim failed, so begin again without the claim. The caller
                // then claims the message separately, and gets the error if the claim caused it.
                Err(error) if error::is_from_server(&error) => {}
                result => return result,
            }
        }
        Ok((self.sessions.begin(idle_limit).await?, false))
    }

    pub(crate) async fn claim(&self, tx: &mut MySqlTx, group: &ConsumerGroup, delivery: Delivery) -> Result<Claim> {
        let claim = match tx.markers {
            None => Claimer::in_store_tx(self, tx, group).claim(delivery).await,
            Some(_) => self.claim_with_witness(tx, group, delivery).await,
        };
        let claim = tx.close_if_broken(claim)?;
        if claim.is_new() {
            track_new_claim(tx, group, delivery);
        }
        track_unfinished(tx, std::slice::from_ref(&claim));
        Ok(claim)
    }

    async fn claim_with_witness(&self, tx: &mut MySqlTx, group: &ConsumerGroup, delivery: Delivery) -> Result<Claim> {
        let script = self.script(tx, group, delivery)?;
        let mut replies = Replies::default();
        match replies.collect(&mut tx.conn, script).await {
            Ok(()) => Ok(Claim::New),
            Err(error) if !replies.changed.is_empty() => Err(error::of_statement(error)),
            Err(error) => {
                Claimer::in_store_tx(self, tx, group)
                    .resolve_rejected(delivery, error)
                    .await
            }
        }
    }

    /// Returns the SQL that inserts the message's record. Call [`track_new_claim`] if the SQL succeeds.
    ///
    /// If `tx.markers` is set, the SQL also inserts a marker row, the *witness*. The store deletes that row just before
    /// its own commit, so a surviving witness shows that a handler committed the transaction itself.
    fn script(&self, tx: &MySqlTx, group: &ConsumerGroup, delivery: Delivery) -> Result<String> {
        let claim = self.sql.claim_in_script(group, &[delivery], tx.clock());
        let Some(markers) = &tx.markers else { return Ok(claim) };
        let witness = markers.next_witness(tx.session.shared.database()?, group, &[delivery.id().as_uuid()]);
        Ok(format!("{claim}; {witness}"))
    }

    pub(crate) async fn claim_batch(
        &self,
        tx: &mut MySqlTx,
        group: &ConsumerGroup,
        deliveries: &[Delivery],
    ) -> Result<Vec<Claim>> {
        let claims = Claimer::in_store_tx(self, tx, group).claim_batch(deliveries).await;
        let claims = tx.close_if_broken(claims)?;
        let new = deliveries.iter().zip(&claims).filter(|(_, claim)| claim.is_new());
        let new: Vec<Uuid> = new.map(|(delivery, _)| delivery.id().as_uuid()).collect();
        tx.add_witness(group, &new, new.len()).await?;
        tx.track_written(group, new);
        track_unfinished(tx, &claims);
        Ok(claims)
    }

    pub(crate) async fn write_answer(&self, tx: &mut MySqlTx, key: &Key, answer: &[u8]) -> Result<()> {
        let checked = script::check_size(&mut tx.conn, "the answer", answer.len() + ANSWER_OVERHEAD).await;
        tx.close_if_broken(checked)?;
        let write = bind_key(query(&self.sql.write_answer).bind(answer), key);
        let written = write.execute(&mut *tx.conn).await;
        let written = written.map_err(|error| error::of_answer(error, &self.sessions.schema.table));
        tx.close_if_broken(written.map(drop))
    }

    pub(crate) async fn find_answer(&self, key: &Key) -> Result<Option<Vec<u8>>> {
        let mut tx = self.sessions.begin_internal().await?;
        let rows = keyed(&self.sql.find_answer, key).fetch_all(&mut *tx.conn).await;
        let rows = rows.map_err(|error| error::of_answer(error, &self.sessions.schema.table))?;
        let (answer, server_id): (_, Option<i64>) = rows.first().map(columns).transpose()?.unwrap_or_default();
        self.replicas.confirm(&mut tx.conn, server_id.map(ServerId)).await?;
        tx.roll_back().await?;
        Ok(answer)
    }

    /// Reads records in a separate transaction.
    pub(crate) async fn find(&self, group: &ConsumerGroup, ids: &[Uuid]) -> Result<HashMap<Uuid, Processed>> {
        let mut tx = self.sessions.begin_internal().await?;
        let found = find_records(&mut tx.conn, &self.sql, group, ids, ReadLock::None).await?;
        tx.roll_back().await?;
        Ok(found.records)
    }

    /// Reads committed records for a transaction whose snapshot must stay unfixed. `sql` must have qualified names.
    pub(crate) async fn look_up(&self, sql: &RecordSql, group: &ConsumerGroup, ids: &[Uuid]) -> Result<FoundRecords> {
        let find = async |conn: &mut MySqlConnection| find_records(conn, sql, group, ids, ReadLock::None).await;
        self.sessions.look_up(find).await
    }

    /// Marks messages as processed after a handler has committed the store's transaction itself. Such a commit leaves
    /// all of the transaction's messages flagged as unfinished, or stored as dead letters. This undoes that for
    /// `deliveries`, whose handlers succeeded.
    pub(crate) async fn mark_processed(&self, group: &ConsumerGroup, deliveries: &[Delivery]) -> Result<()> {
        let mut tx = self.sessions.begin_internal().await?;
        let ids: Vec<Uuid> = deliveries.iter().map(|delivery| delivery.id().as_uuid()).collect();
        let found = find_records(&mut tx.conn, &self.sql, group, &ids, ReadLock::Exclusive).await?;
        let mut statements = Vec::new();
        for (delivery, id) in deliveries.iter().zip(ids) {
            if found.records.get(&id).is_some_and(|record| record.is_unfinished) {
                statements.push(self.sql.advance_time(group, id));
            } else if let Some(token) = delivery.token() {
                let key = Key::new(group.clone(), delivery.id());
                statements.push(self.sql.witnesses.delete_dead_letter(&key, token));
            }
        }
        tx.script(statements).await?;
        unfinished::prune_at(&mut tx, &self.sql.witnesses, &unfinished::times(found.records.values())).await?;
        tx.commit().await
    }
}

pub(crate) async fn find_records(
    conn: &mut MySqlConnection,
    sql: &RecordSql,
    group: &ConsumerGroup,
    ids: &[Uuid],
    lock: ReadLock,
) -> Result<FoundRecords> {
    let size = match lock {
        ReadLock::None => RECORDS_PER_STATEMENT,
        ReadLock::Shared | ReadLock::Exclusive => 1,
    };
    let find = ids.chunks(size).map(|ids| sql.find(group, ids, lock)).collect();
    let mut found = FoundRecords::default();
    let mut with_witness = RecordTimes::new();
    for row in &script::run(conn, find).await?.rows {
        let record = found.add(row)?;
        if parse(row, RecordSql::EXTRA_COLUMN)? {
            with_witness.extend(record.at.map(ticks));
        }
    }
    if !with_witness.is_empty() {
        for id in unfinished::find(conn, &sql.witnesses, group, &with_witness).await? {
            found.records.entry(id).and_modify(|record| record.is_unfinished = true);
        }
    }
    Ok(found)
}

fn track_new_claim(tx: &mut MySqlTx, group: &ConsumerGroup, delivery: Delivery) {
    if let Some(markers) = &mut tx.markers {
        markers.add_witness();
    }
    tx.track_written(group, [delivery.id().as_uuid()]);
}

/// Remembers in `tx` the record timestamps of the unfinished duplicates in `claims`.
///
/// A message is unfinished if a handler committed the store's transaction itself. That commit leaves behind a marker
/// row with the same timestamp as the message's record. If `tx` goes on to store the message as a dead letter, it uses
/// the timestamp to find and clean up the marker row.
fn track_unfinished(tx: &mut MySqlTx, claims: &[Claim]) {
    let records = claims.iter().filter_map(|claim| match claim {
        Claim::Duplicate(processed) => Some(processed),
        _ => None,
    });
    tx.unfinished.extend(unfinished::times(records));
}
