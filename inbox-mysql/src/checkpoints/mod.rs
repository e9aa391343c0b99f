//! Stores checkpoints (a group's progress in a broker's log) in a separate table, which older databases lack.

pub(crate) mod sql;

use std::time::SystemTime;

use inbox_core::{
    CheckpointRows, CheckpointSwap, Checkpoints, ConsumerGroup, ErrorKind, Key, MessageId, Result, async_trait,
    from_ticks, to_ticks,
};
use sqlx::Row;
use sqlx::mysql::MySqlRow;

use crate::connection::script::{self, parse};
use crate::error;
use crate::schema::fragments::MICROSECOND;
use crate::store::MySqlInbox;
use crate::transaction::retry_on_conflict;

#[async_trait]
impl Checkpoints for MySqlInbox {
    async fn read_checkpoints(&self, group: &ConsumerGroup, prefix: &str) -> Result<CheckpointRows> {
        let read = sql::read(&self.sessions.schema, group, prefix);
        let (timeline, rows) = self.with_timeline(&read).await?;
        let now = from_ticks(parse(&rows[0], 0)?, MICROSECOND).unwrap_or(SystemTime::UNIX_EPOCH);
        let texts = rows[1..].iter().map(|row| Ok((text(row, 0)?, text(row, 1)?)));
        Ok(CheckpointRows::new(texts.collect::<Result<Vec<_>>>()?, now, timeline))
    }

    async fn swap_checkpoint(&self, group: &ConsumerGroup, swap: CheckpointSwap<'_>) -> Result<bool> {
        retry_on_conflict(|| async {
            let mut tx = self.sessions.begin_internal().await?;
            let first = sql::timeline(&self.sessions.schema, tx.session.features.replication);
            let statements = vec![first, sql::swap(&self.sessions.schema, group, swap)];
            let is_swapped = match script::try_run(&mut tx.conn, statements).await {
                Ok(replies) => replies.changed[1] > 0 && timeline(&replies.rows[0])? == swap.timeline,
                Err(error) if error::is_duplicate(&error) => false,
                Err(error) => return Err(error::of_checkpoints(error, &self.sessions.schema.checkpoints)),
            };
            if is_swapped {
                tx.commit().await?;
            } else {
                tx.roll_back().await?;
            }
            Ok(is_swapped)
        })
        .await
    }

    async fn redate_record(&self, key: &Key, expected: SystemTime, new: SystemTime) -> Result<Option<SystemTime>> {
        let [expected, new] = [expected, new].map(|time| to_ticks(time, MICROSECOND));
        retry_on_conflict(|| async {
            let mut tx = self.sessions.begin_internal().await?;
            let redate = sql::redate(&self.sessions.schema, key, expected, new);
            let replies = tx.script(redate.into()).await?;
            tx.commit().await?;
            match replies.rows.first().filter(|_| replies.changed[0] > 0) {
                Some(row) => Ok(from_ticks(parse(row, 0)?, MICROSECOND)),
                None => Ok(None),
            }
        })
        .await
    }

    async fn may_have_records(&self, group: &ConsumerGroup, ids: &[MessageId]) -> Result<Vec<MessageId>> {
        let ids: Vec<_> = ids.iter().map(MessageId::as_uuid).collect();
        let records = self.claims.find(group, &ids).await?;
        records.into_keys().map(MessageId::from_uuid).collect()
    }

    async fn has_processed_messages(&self, group: &ConsumerGroup) -> Result<bool> {
        let any = sql::any_processed(&self.sessions.schema, group);
        Ok(!self.sessions.read_text(any).await?.is_empty())
    }
}

impl MySqlInbox {
    /// Runs statements in a transaction and rolls it back. Returns the server's [timeline](sql::timeline) and the
    /// statements' rows. The timeline is an identifier that changes when the database may have lost commits.
    pub(crate) async fn with_timeline(&self, statements: &[String]) -> Result<(String, Vec<MySqlRow>)> {
        let mut tx = self.sessions.begin_internal().await?;
        let first = sql::timeline(&self.sessions.schema, tx.session.features.replication);
        let replies = script::try_run(&mut tx.conn, [&[first], statements].concat()).await;
        let replies = replies.map_err(|error| error::of_checkpoints(error, &self.sessions.schema.checkpoints));
        // Dropping `tx` without a rollback closes its connection, so roll back even if the checkpoints table is missing
        // or inaccessible. A purge of old records reads that table for every batch, and would otherwise lose a
        // connection each time.
        let kind = replies.as_ref().err().map(inbox_core::Error::kind);
        if matches!(kind, None | Some(ErrorKind::Schema | ErrorKind::Denied)) {
            tx.roll_back().await?;
        }
        let mut rows = replies?.rows;
        Ok((timeline(&rows.remove(0))?, rows))
    }
}

fn timeline(row: &MySqlRow) -> Result<String> {
    let parts: Vec<String> = (0..row.len()).map(|column| text(row, column)).collect::<Result<_>>()?;
    Ok(parts.join("/"))
}

/// Reads a column of any type as text. NULL becomes an empty string.
fn text(row: &MySqlRow, column: usize) -> Result<String> {
    let bytes: Option<&[u8]> = parse(row, column)?;
    Ok(String::from_utf8_lossy(bytes.unwrap_or_default()).into_owned())
}
