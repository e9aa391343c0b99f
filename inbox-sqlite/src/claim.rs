//! Claims messages, and reads and writes their records.

use inbox_core::{
    Claim, ConsumerGroup, Delivery, ErrorKind, Fingerprint, Key, MessageId, Processed, Result, from_ticks,
};
use rusqlite::Connection;

use crate::connection::{execute, query};
use crate::error;
use crate::schema::{MILLISECOND, Names};

/// The SQL statements for the records table.
pub(crate) struct Claims {
    pub(crate) insert: String,
    pub(crate) find: String,
    write_answer: String,
    pub(crate) find_answer: String,
}

impl Claims {
    pub(crate) fn new(Names { table, .. }: &Names) -> Self {
        Self {
            // The explicit conflict target makes a violation of any other constraint an error, not a false duplicate.
            insert: format!(
                "INSERT INTO {table} (event_id, consumer_group, fingerprint) VALUES (?1, ?2, ?3)
                 ON CONFLICT (event_id, consumer_group) DO NOTHING"
            ),
            find: format!("SELECT processed_at, fingerprint FROM {table} WHERE event_id = ?1 AND consumer_group = ?2"),
            write_answer: format!("UPDATE {table} SET answer = ?3 WHERE event_id = ?1 AND consumer_group = ?2"),
            find_answer: format!("SELECT answer FROM {table} WHERE event_id = ?1 AND consumer_group = ?2"),
        }
    }

    pub(crate) fn claim(&self, tx: &Connection, group: &ConsumerGroup, deliveries: &[Delivery]) -> Result<Vec<Claim>> {
        error::ensure_open(tx)?;
        self.insert(tx, group, deliveries)
            .map_err(error::could_not("claim the message"))
    }

    fn insert(&self, tx: &Connection, group: &ConsumerGroup, deliveries: &[Delivery]) -> rusqlite::Result<Vec<Claim>> {
        let mut insert = tx.prepare_cached(&self.insert)?;
        let claims = deliveries.iter().map(|delivery| {
            let fingerprint = delivery.fingerprint().map(|fingerprint| *fingerprint.as_bytes());
            if insert.execute((delivery.id().as_bytes(), group.as_str(), fingerprint))? == 1 {
                return Ok(Claim::New);
            }
            self.record(tx, group, delivery.id()).map(Claim::Duplicate)
        });
        claims.collect()
    }

    /// Returns the record of a message. Fails if there is none.
    pub(crate) fn record(&self, tx: &Connection, group: &ConsumerGroup, id: MessageId) -> rusqlite::Result<Processed> {
        let mut find = tx.prepare_cached(&self.find)?;
        let (processed_at, fingerprint) = find.query_row((id.as_bytes(), group.as_str()), |row| row.try_into())?;
        Ok(record_of(processed_at, fingerprint))
    }

    pub(crate) fn write_answer(&self, tx: &Connection, key: &Key, answer: &[u8]) -> rusqlite::Result<()> {
        let params = (*key.id().as_bytes(), key.group().as_str(), answer);
        execute(tx, &self.write_answer, params).map(drop)
    }

    /// Like [`write_answer`](Self::write_answer), but writes nothing if the table has no `answer` column.
    pub(crate) fn write_outcome(&self, tx: &Connection, key: &Key, outcome: &[u8]) -> Result<()> {
        error::ensure_open(tx)?;
        match self.write_answer(tx, key, outcome) {
            // SQLite has no specific code for a missing column. A trigger's error has the same kind, and can roll back.
            Err(error) if error::kind_of(&error) == ErrorKind::Schema => error::ensure_open(tx),
            written => written.map_err(error::could_not("store how the message ended")),
        }
    }

    pub(crate) fn find_answer(&self, connection: &Connection, key: &Key) -> rusqlite::Result<Option<Vec<u8>>> {
        let params = (*key.id().as_bytes(), key.group().as_str());
        let mut answers = query(connection, &self.find_answer, params, |row| row.get("answer"))?;
        Ok(answers.pop().flatten())
    }
}

/// Converts the columns that [`Claims::find`] returns.
pub(crate) fn record_of(processed_at: i64, fingerprint: Option<[u8; 16]>) -> Processed {
    let processed_at = from_ticks(processed_at, MILLISECOND);
    Processed::new(processed_at, fingerprint.map(Fingerprint::from_bytes))
}
