//! Reads records and their answers.

use std::time::Duration;

use inbox_core::uuid::Uuid;
use inbox_core::{ConsumerGroup, Fingerprint, Key, Processed, Result, from_ticks};

use crate::connection::rows;
use crate::driver::{Connection, Pool, Row};
use crate::error;
use crate::store::PostgresInbox;

/// A record that the server shows.
pub(crate) struct Found {
    pub(crate) id: Uuid,
    pub(crate) processed: Processed,
    /// Whether the server has synchronous standbys, which may not have the record yet.
    has_standbys: bool,
}

impl<P: Pool> PostgresInbox<P> {
    /// Reads the columns of `find` from `first` on. Returns `None` if they are NULL.
    pub(crate) fn read_record(&self, row: &mut Row, first: usize) -> Result<Option<Found>> {
        let Some(id) = row.take(first)? else { return Ok(None) };
        let time: Option<i64> = row.take(first + 1)?;
        let fingerprint: Option<Uuid> = row.take(first + 2)?;
        let processed = Processed::new(
            time.and_then(|time| from_ticks(time, Duration::from_micros(1))),
            fingerprint.map(|uuid| Fingerprint::from_bytes(uuid.into_bytes())),
        );
        self.shared.records_size.set(row.take(first + 4)?);
        Ok(Some(Found {
            id,
            processed,
            has_standbys: row.take::<i64>(first + 3)? != 0,
        }))
    }

    pub(crate) async fn find_records<C: Connection>(
        &self,
        conn: &mut C,
        group: &ConsumerGroup,
        ids: Vec<Uuid>,
    ) -> Result<Vec<Found>> {
        let find = self.on_records(&self.sql.claim.find, group).bind(ids);
        let mut records = Vec::new();
        for mut row in rows(conn, find).await? {
            records.extend(self.read_record(&mut row, 0)?);
        }
        Ok(records)
    }

    /// Returns records that are as durable as a commit, so that their messages can be acknowledged.
    pub(crate) async fn find_durable<C: Connection>(
        &self,
        conn: &mut C,
        group: &ConsumerGroup,
        ids: Vec<Uuid>,
    ) -> Result<Vec<Found>> {
        let records = self.find_records(conn, group, ids).await?;
        self.wait_until_durable(conn, &records).await?;
        Ok(records)
    }

    pub(crate) async fn wait_until_durable<C: Connection>(&self, conn: &mut C, records: &[Found]) -> Result<()> {
        if records.iter().any(|record| record.has_standbys) {
            self.shared.spares.standbys.confirm(self.pool(), conn).await?;
        }
        Ok(())
    }

    /// Returns an answer that is as durable as a commit.
    pub(crate) async fn find_durable_answer<C: Connection>(&self, conn: &mut C, key: &Key) -> Result<Option<Vec<u8>>> {
        let rows = conn.query(self.keyed(&self.sql.claim.find_answer, key)).await;
        let mut rows = rows.map_err(|error| error::of_answer::<C>(error, &self.sql.names.table))?;
        let Some(mut row) = rows.pop() else { return Ok(None) };
        let has_standbys = row.take::<i64>(1)? != 0;
        if has_standbys {
            self.shared.spares.standbys.confirm(self.pool(), conn).await?;
        }
        row.take(0)
    }
}
