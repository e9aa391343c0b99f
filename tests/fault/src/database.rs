//! The test's own connections to the database of a service.

use std::sync::Arc;

use inbox::BoxError;
use tokio::sync::{RwLock, RwLockReadGuard};

use crate::ledger::Ledger;
use crate::wait::insist;

#[derive(Clone)]
pub(crate) struct Database<S> {
    url: String,
    shards: Arc<RwLock<Vec<S>>>,
}

impl<S: Ledger> Database<S> {
    /// Connects, and creates all tables.
    pub(crate) async fn set_up(url: String) -> Result<Self, BoxError> {
        let shards = insist(async || S::open_shards(&url, None).await).await?;
        for shard in &shards {
            insist(async || shard.setup().await).await?;
            shard.create_tables().await?;
        }
        let shards = Arc::new(RwLock::new(shards));
        Ok(Self { url, shards })
    }

    /// While faults happen, keep the guard for as long as a clone of a shard, and take no second one.
    pub(crate) async fn shards(&self) -> RwLockReadGuard<'_, Vec<S>> {
        self.shards.read().await
    }

    /// Calls `replace` while nobody uses the shards, with a function that closes them. Then opens them again.
    pub(crate) async fn reopen(&self, replace: impl FnOnce(&mut dyn FnMut())) -> Result<(), BoxError> {
        let mut shards = self.shards.write().await;
        replace(&mut || shards.clear());
        *shards = insist(async || S::open_shards(&self.url, None).await).await?;
        Ok(())
    }
}
