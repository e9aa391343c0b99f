//! [`KafkaLog`] lets the consumer see its committed offsets and reread old messages. The consumer needs both to find
//! and reprocess messages that the database lost, for example in a restore.

mod client;
pub(crate) mod reader;

use std::ops::Range;
use std::sync::Arc;

use async_trait::async_trait;
use inbox_consumer::broker::{Excerpt, Log, LogProgress};
use inbox_consumer::{FetchLimit, IdSource};
use inbox_core::{Error, ErrorKind, Result};

use self::client::{Query, RawExcerpt};
use self::reader::Reader;
use crate::delivery::assignment::PartitionName;
use crate::delivery::database_tag::DatabaseName;
use crate::error::is_unknown_partition;
use crate::fetch::state::ConsumerState;

/// The [`Log`] implementation for a consumer group. Positions are Kafka offsets. It keeps working after the broker is
/// closed.
pub(crate) struct KafkaLog {
    pub(crate) group: String,
    pub(crate) state: Arc<ConsumerState>,
    pub(crate) reader: Arc<Reader>,
    pub(crate) ids: IdSource,
}

impl KafkaLog {
    async fn query_reader(&self, partition: &str, offsets: Range<u64>, limit: FetchLimit) -> Result<RawExcerpt> {
        let Some(partition) = PartitionName::parse(partition) else {
            let text = format!("{partition:?} is not the name of a Kafka partition; use one such as `orders/3`");
            return Err(Error::new(ErrorKind::InvalidInput, text));
        };
        let query = Query {
            partition,
            offsets,
            limit,
        };
        self.reader.read(query).await
    }
}

#[async_trait]
impl Log for KafkaLog {
    fn subscription(&self) -> String {
        self.group.clone()
    }

    async fn progress(&self) -> Result<Vec<LogProgress>> {
        Ok(self.state.assignment.lock().progress())
    }

    async fn read(&self, partition: &str, positions: Range<u64>, limit: FetchLimit) -> Result<Excerpt> {
        let found = self.query_reader(partition, positions, limit).await?;
        let records = found.messages.records().iter().enumerate();
        let messages =
            records.map(|(index, record)| found.messages.identify(index, &self.ids, record.offset.unsigned_abs()));
        let mut excerpt = Excerpt::new(messages.collect(), found.end);
        excerpt.deleted = found.deleted;
        let mut assignment = self.state.assignment.lock();
        if let Some(owned) =
            PartitionName::parse(partition).and_then(|name| assignment.by_name(&name.topic, name.number))
        {
            owned.progress.compare_ids(&excerpt.messages);
        }
        Ok(excerpt)
    }

    async fn end(&self, partition: &str) -> Result<u64> {
        Ok(self.query_reader(partition, 0..0, FetchLimit::new(1, 1)).await?.log_end)
    }

    async fn answers_for(&self, partition: &str) -> bool {
        self.end(partition)
            .await
            .err()
            .is_none_or(|error| is_unknown_partition(&error))
    }

    fn work_for(&self, database: Option<&str>) {
        self.state.assignment.lock().database = database.and_then(DatabaseName::parse);
    }
}
