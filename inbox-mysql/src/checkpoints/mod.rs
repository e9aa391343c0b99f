//! Keeps checkpoints in a table of their own, which an older database lacks.

use std::time::SystemTime;

use inbox_core::{
    CheckpointRows, CheckpointSwap, Checkpoints, ConsumerGroup, ErrorKind, Key, MessageId, Result, Transactions,
    async_trait, from_ticks, to_ticks,
};
use sqlx::Row;
use sqlx::mysql::MySqlRow;

use crate::claim::find_records;
use crate::error;
use crate::row::MICROSECOND;
use crate::script::{self, parse};
use crate::sql::ReadLock;
use crate::store::{MySqlInbox, repeat_after_conflict};

#[async_trait]
impl Checkpoints for MySqlInbox {
    async fn read_checkpoints(&self, group: &ConsumerGroup, prefix: &str) -> Result<CheckpointRows> {
        let (timeline, rows) = self.with_timeline(&self.sql.checkpoints.read(group, prefix)).await?;
        let now = from_ticks(parse(&rows[0], 0)?, MICROSECOND).unwrap_or(SystemTime::UNIX_EPOCH);
        let texts = rows[1..].iter().map(|row| Ok((text(row, 0)?, text(row, 1)?)));
        Ok(CheckpointRows::new(texts.collect::<Result<Vec<_>>>()?, now, timeline))
    }

    async fn swap_checkpoint(&self, group: &ConsumerGroup, swap: CheckpointSwap<'_>) -> Result<bool> {
        repeat_after_conflict(|| async {
            let (sql, mut tx) = (&self.sql.checkpoints, self.begin_own().await?);
            let statements = vec![sql.timeline(tx.session.features.replication), sql.swap(group, swap)];
            let is_swapped = match script::run(&mut tx.conn, statements).await {
                Ok(replies) => replies.changed[1] > 0 && timeline(&replies.rows[0])? == swap.timeline,
                Err(error) if error::is_duplicate(&error) => false,
                Err(error) => return Err(error::of_checkpoints(error, &self.sql.schema.checkpoints)),
            };
            if is_swapped {
                self.commit(tx).await?;
            } else {
                self.rollback(tx).await?;
            }
            Ok(is_swapped)
        })
        .await
    }

    async fn redate_record(&self, key: &Key, expected: SystemTime, new: SystemTime) -> Result<Option<SystemTime>> {
        let [expected, new] = [expected, new].map(|time| to_ticks(time, MICROSECOND));
        repeat_after_conflict(|| async {
            let mut tx = self.begin_own().await?;
            let replies = script::run(&mut tx.conn, self.sql.records.redate(key, expected, new).into()).await;
            let replies = replies.map_err(error::of_statement)?;
            self.commit(tx).await?;
            match replies.rows.first().filter(|_| replies.changed[0] > 0) {
                Some(row) => Ok(from_ticks(parse(row, 0)?, MICROSECOND)),
                None => Ok(None),
            }
        })
        .await
    }

    async fn may_have_records(&self, group: &ConsumerGroup, ids: &[MessageId]) -> Result<Vec<MessageId>> {
        let ids: Vec<_> = ids.iter().map(MessageId::as_uuid).collect();
        let mut tx = self.begin_own().await?;
        let found = find_records(&mut tx.conn, &self.sql.records, group, &ids, ReadLock::None).await?;
        self.rollback(tx).await?;
        found.records.into_keys().map(MessageId::from_uuid).collect()
    }

    async fn has_processed_messages(&self, group: &ConsumerGroup) -> Result<bool> {
        let mut tx = self.begin_own().await?;
        let rows = tx.script(vec![self.sql.old.any_processed(group)]).await?.rows;
        self.rollback(tx).await?;
        Ok(!rows.is_empty())
    }
}

impl MySqlInbox {
    /// Fails if the user cannot read and write checkpoints.
    pub(crate) async fn try_checkpoints(&self) -> Result<()> {
        self.with_timeline(&self.sql.checkpoints.try_privileges())
            .await
            .map(drop)
    }

    /// Runs statements in a transaction that is rolled back. Returns the timeline, and their rows.
    async fn with_timeline(&self, statements: &[String]) -> Result<(String, Vec<MySqlRow>)> {
        let mut tx = self.begin_own().await?;
        let first = self.sql.checkpoints.timeline(tx.session.features.replication);
        let replies = script::run(&mut tx.conn, [&[first], statements].concat()).await;
        let replies = replies.map_err(|error| error::of_checkpoints(error, &self.sql.schema.checkpoints));
        // Each step of a purge asks, so a database without checkpoints must not cost a connection.
        let kind = replies.as_ref().err().map(inbox_core::Error::kind);
        if matches!(kind, None | Some(ErrorKind::Schema | ErrorKind::Denied)) {
            self.rollback(tx).await?;
        }
        let mut rows = replies?.rows;
        Ok((timeline(&rows.remove(0))?, rows))
    }
}

fn timeline(row: &MySqlRow) -> Result<String> {
    let parts: Vec<String> = (0..row.len()).map(|column| text(row, column)).collect::<Result<_>>()?;
    Ok(parts.join("/"))
}

/// Reads a column of any type.
fn text(row: &MySqlRow, column: usize) -> Result<String> {
    let bytes: Option<&[u8]> = parse(row, column)?;
    Ok(String::from_utf8_lossy(bytes.unwrap_or_default()).into_owned())
}
