//! Reads records and their stored answers.

use inbox_core::uuid::Uuid;
use inbox_core::{ConsumerGroup, Fingerprint, Key, Processed, Result};

use super::Records;
use super::sql::{answer_row, record_row};
use crate::connection::{rows, time};
use crate::driver::{Connection, Query, Row};
use crate::error;
use crate::transaction::replicas;

/// A record that is visible on the server, though it may not have reached the standbys yet.
pub(crate) struct Found {
    pub(crate) id: Uuid,
    pub(crate) processed: Processed,
    /// Whether the server has synchronous standbys, which may not have the record yet.
    has_standbys: bool,
}

impl Records {
    /// Reads a [`record_row`] that starts at column `first`. Returns `None` if its columns are NULL.
    pub(crate) fn read_record(&self, row: &mut Row, first: usize) -> Result<Option<Found>> {
        let Some(id) = row.take(first + record_row::ID)? else {
            return Ok(None);
        };
        let fingerprint: Option<Uuid> = row.take(first + record_row::FINGERPRINT)?;
        let processed = Processed::new(
            time(row, first + record_row::PROCESSED_AT)?,
            fingerprint.map(|uuid| Fingerprint::from_bytes(uuid.into_bytes())),
        );
        self.size.set(row.take(first + record_row::TABLE_SIZE)?);
        Ok(Some(Found {
            id,
            processed,
            has_standbys: row.take::<i64>(first + record_row::HAS_STANDBYS)? != 0,
        }))
    }

    pub(crate) fn by_ids<'g>(&self, group: &'g ConsumerGroup, ids: Vec<Uuid>) -> Query<'g> {
        self.group_query(&self.sql.find, group).bind(ids)
    }

    /// Runs a record lookup, such as the query from [`by_ids`](Self::by_ids).
    pub(crate) async fn find<C: Connection>(&self, conn: &mut C, find: Query<'_>) -> Result<Vec<Found>> {
        let mut records = Vec::new();
        for mut row in rows(conn, find).await? {
            records.extend(self.read_record(&mut row, 0)?);
        }
        Ok(records)
    }

    /// Returns the ids that have a record.
    ///
    /// The query also reports the table's size, even if it finds nothing. We track the size so that we can force a new
    /// query plan when the table grows. The server would otherwise keep a plan that it made for an empty table.
    pub(crate) async fn find_ids<C: Connection>(
        &self,
        conn: &mut C,
        group: &ConsumerGroup,
        ids: Vec<Uuid>,
    ) -> Result<Vec<Uuid>> {
        let find = self.group_query(&self.sql.find_ids, group).bind(ids);
        let mut found = Vec::new();
        for mut row in rows(conn, find).await? {
            self.size.set(row.take(0)?);
            found.extend(row.take::<Option<Uuid>>(1)?);
        }
        Ok(found)
    }

    /// Looks up records, and waits until any synchronous standbys have them.
    ///
    /// The caller acks a message as a duplicate if it has a record. If only the primary had that record, a failover
    /// could lose the record and the handler's changes, and the acked message would never be redelivered.
    pub(crate) async fn find_durable<C: Connection>(&self, conn: &mut C, find: Query<'_>) -> Result<Vec<Found>> {
        let records = self.find(conn, find).await?;
        self.wait_until_durable(conn, &records).await?;
        Ok(records)
    }

    pub(crate) async fn wait_until_durable<C: Connection>(&self, conn: &mut C, records: &[Found]) -> Result<()> {
        if records.iter().any(|record| record.has_standbys) {
            replicas::confirm(&self.spares, conn).await?;
        }
        Ok(())
    }

    /// Returns the answer (the handler's result) that is stored in a message's record. First waits until any
    /// synchronous standbys have the record.
    pub(crate) async fn find_durable_answer<C: Connection>(&self, conn: &mut C, key: &Key) -> Result<Option<Vec<u8>>> {
        let rows = conn.query(self.key_query(&self.sql.find_answer, key)).await;
        let mut rows = rows.map_err(|error| error::from_answer::<C>(error, &self.sql.table))?;
        let Some(mut row) = rows.pop() else { return Ok(None) };
        if row.take::<i64>(answer_row::HAS_STANDBYS)? != 0 {
            replicas::confirm(&self.spares, conn).await?;
        }
        row.take(answer_row::ANSWER)
    }
}
