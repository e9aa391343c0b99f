//! Pauses and resumes a group, or only its timers.

use std::time::SystemTime;

use super::rows::{GroupState, Pause};
#[cfg(doc)]
use crate::Checkpoints;
use crate::checkpoints::shards::Shards;
use crate::error::{Error, ErrorKind, Result};
use crate::inbox::Inbox;
use crate::store::InboxStore;

/// # For operators: pauses
impl<S: InboxStore> Inbox<S> {
    /// Pauses the group's consumers, or its relays, in all processes. Returns `false` if it was paused already. Cancel
    /// safe.
    ///
    /// Within about two seconds, they start nothing more, and finish the batches that they have begun. Messages can
    /// still be enqueued, and [`process`](Self::process) still works. The pause outlasts restarts.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Checkpoints`], and [`ErrorKind::Unsupported`] if the store has none.
    pub async fn pause(&self) -> Result<bool> {
        self.set_paused(Pause::OfGroup, true).await
    }

    /// Ends a [pause](Self::pause). Returns `false` if there was none. Cancel safe.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`pause`](Self::pause).
    pub async fn resume(&self) -> Result<bool> {
        self.set_paused(Pause::OfGroup, false).await
    }

    /// Returns when the group was [paused](Self::pause), by the store's clock, or `None` if it is not paused. Cancel
    /// safe.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Checkpoints::read_checkpoints`], except that a database without their table has no
    /// pause.
    pub async fn paused_since(&self) -> Result<Option<SystemTime>> {
        self.find_pause(Pause::OfGroup).await
    }

    /// Pauses only the group's timers and schedules, in all processes. Returns `false` if they were paused already.
    /// Cancel safe.
    ///
    /// Consumers finish the firings that they have begun, and process all other messages as usual, also those of timers
    /// that have fired. Timers can still be set and cancelled. Afterwards, a schedule's policy for missed runs applies.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`pause`](Self::pause).
    pub async fn pause_timers(&self) -> Result<bool> {
        self.set_paused(Pause::OfTimers, true).await
    }

    /// Ends a [pause of the timers](Self::pause_timers). Returns `false` if there was none. Cancel safe.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`pause`](Self::pause).
    pub async fn resume_timers(&self) -> Result<bool> {
        self.set_paused(Pause::OfTimers, false).await
    }

    /// Like [`paused_since`](Self::paused_since), for a [pause of the timers](Self::pause_timers).
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`paused_since`](Self::paused_since).
    pub async fn timers_paused_since(&self) -> Result<Option<SystemTime>> {
        self.find_pause(Pause::OfTimers).await
    }

    async fn find_pause(&self, pause: Pause) -> Result<Option<SystemTime>> {
        match self.read_pause(pause).await {
            Err(error) if matches!(error.kind(), ErrorKind::Schema | ErrorKind::Unsupported) => Ok(None),
            since => since,
        }
    }

    /// The consumer of a shard reads only that shard's row. The group is paused if any shard is.
    async fn set_paused(&self, pause: Pause, is_paused: bool) -> Result<bool> {
        // Read all shards first, so that one which is down stops the call before any other has changed.
        let was_paused = self.read_pause(pause).await?.is_some();
        let shards = Shards::of(self.store());
        let mut has_changed = false;
        for shard in shards.all() {
            has_changed |= GroupState::in_table(shard, &self.group)
                .set_paused(pause, is_paused)
                .await?;
        }
        Ok(has_changed && was_paused != is_paused)
    }

    /// Returns the time of the earliest pause of a shard.
    pub(crate) async fn read_pause(&self, pause: Pause) -> Result<Option<SystemTime>> {
        if self.store.checkpoints().is_none() {
            let text = "this store cannot pause a group, because it keeps no checkpoints; stop the consumers instead";
            return Err(Error::new(ErrorKind::Unsupported, text));
        }
        let shards = Shards::of(self.store());
        let mut times = Vec::new();
        for shard in shards.all() {
            times.extend(GroupState::in_table(shard, &self.group).pause(pause).await?.since());
        }
        Ok(times.into_iter().min())
    }
}
