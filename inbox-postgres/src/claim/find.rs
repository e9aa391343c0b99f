//! Reads records and their answers.

use inbox_core::uuid::Uuid;
use inbox_core::{ConsumerGroup, Fingerprint, Key, Processed, Result};

use super::Records;
use super::sql::{answer_row, record_row};
use crate::connection::{rows, time};
use crate::driver::{Connection, Query, Row};
use crate::error;
use crate::transaction::replicas;

/// A record that the server shows.
pub(crate) struct Found {
    pub(crate) id: Uuid,
    pub(crate) processed: Processed,
    /// Whether the server has synchronous standbys, which may not have the record yet.
    has_standbys: bool,
}

impl Records {
    /// Reads the columns of `find` from `first` on. Returns `None` if they are NULL.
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

    /// Runs a query such as [`by_ids`](Self::by_ids).
    pub(crate) async fn find<C: Connection>(&self, conn: &mut C, find: Query<'_>) -> Result<Vec<Found>> {
        let mut records = Vec::new();
        for mut row in rows(conn, find).await? {
            records.extend(self.read_record(&mut row, 0)?);
        }
        Ok(records)
    }

    /// Returns the ids that have a record. It notes the table's size even if none has, because the plan for an empty
    /// table would otherwise stay.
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

    /// Returns records that are as durable as a commit, so that their messages can be acknowledged.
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

    /// Returns an answer that is as durable as a commit.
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
