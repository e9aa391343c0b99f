//! [`Setup`]: the servers and settings that all parts of a keeper use.

use std::sync::Arc;

use inbox_core::Result;
use inbox_core::for_consumers::CheckpointTable;
use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::gate::Lanes;
use super::servers::{Reader, Records};
use super::shards::{Shard, Shards};
use super::{Checkpointing, News};
use crate::counts::LiveCounts;

/// What does not change while a keeper runs.
pub(super) struct Setup {
    pub(super) store: Arc<dyn Records>,
    /// Without a log, the keeper only notes the source.
    pub(super) log: Option<Reader>,
    pub(super) source: Option<String>,
    /// The position of `store` among the `shards`.
    pub(super) shard: usize,
    pub(super) shards: Arc<Shards>,
    pub(super) mode: Checkpointing,
    pub(super) counts: LiveCounts,
    pub(super) lanes: Arc<Mutex<Lanes>>,
    pub(super) news: mpsc::UnboundedSender<(usize, News)>,
}

impl Setup {
    pub(super) fn own(&self) -> &Shard {
        self.shards.get(self.shard)
    }

    pub(super) fn tell(&self, news: News) {
        // The consumer's loop may have ended.
        let _ = self.news.send((self.shard, news));
    }

    pub(super) async fn table(&self) -> Result<CheckpointTable<'_>> {
        self.store.table().await
    }
}
