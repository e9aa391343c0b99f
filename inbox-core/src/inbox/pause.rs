//! Pauses and resumes a group, or only its timers. A pause is a row beside the checkpoints, whose name and text are part of the
//! stored format.

use std::time::{Duration, SystemTime};

use serde::Deserialize;

use super::checkpoints::Shards;
use crate::{
    CheckpointRows, Checkpoints, ConsumerGroup, Error, ErrorKind, Inbox, InboxStore, MessageId, Result, from_ticks,
    to_ticks,
};

pub(super) const PAUSED: &str = "paused";

/// The row that pauses timers and schedules. Each row whose name begins with `paused` would pause the whole group.
pub const TIMERS_PAUSED: &str = "timers-paused";

const SECOND: Duration = Duration::from_secs(1);

/// How often a change is tried beside other operators.
const ATTEMPTS: usize = 5;

#[derive(Default, Deserialize)]
struct Pause {
    /// In seconds since 1970.
    since: i64,
}

impl<S: InboxStore> Inbox<S> {
    /// Pauses the group's consumers, or its relays, in all processes. Returns `false` if it was paused already. Cancel safe.
    ///
    /// Within about two seconds, they start nothing more, and finish the batches that they have begun. Messages can still
    /// be enqueued, and [`process`](Self::process) still works. The pause outlasts restarts.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Checkpoints`], and [`ErrorKind::Unsupported`] if the store has none.
    pub async fn pause(&self) -> Result<bool> {
        self.set_paused(PAUSED, true).await
    }

    /// Ends a [pause](Self::pause). Returns `false` if there was none. Cancel safe.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`pause`](Self::pause).
    pub async fn resume(&self) -> Result<bool> {
        self.set_paused(PAUSED, false).await
    }

    /// Returns when the group was [paused](Self::pause), by the store's clock, or `None` if it is not paused. Cancel safe.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Checkpoints::read_checkpoints`], except that a database without their table has no pause.
    pub async fn paused_since(&self) -> Result<Option<SystemTime>> {
        self.find_pause(PAUSED).await
    }

    /// Pauses only the group's timers and schedules, in all processes. Returns `false` if they were paused already. Cancel safe.
    ///
    /// Consumers finish the firings that they have begun, and process all other messages as usual, also those of timers that
    /// have fired. Timers can still be set and cancelled. Afterwards, a schedule's policy for missed runs applies.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`pause`](Self::pause).
    pub async fn pause_timers(&self) -> Result<bool> {
        self.set_paused(TIMERS_PAUSED, true).await
    }

    /// Ends a [pause of the timers](Self::pause_timers). Returns `false` if there was none. Cancel safe.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`pause`](Self::pause).
    pub async fn resume_timers(&self) -> Result<bool> {
        self.set_paused(TIMERS_PAUSED, false).await
    }

    /// Like [`paused_since`](Self::paused_since), for a [pause of the timers](Self::pause_timers).
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`paused_since`](Self::paused_since).
    pub async fn timers_paused_since(&self) -> Result<Option<SystemTime>> {
        self.find_pause(TIMERS_PAUSED).await
    }

    async fn find_pause(&self, row: &str) -> Result<Option<SystemTime>> {
        match self.read_pause(row).await {
            Err(error) if matches!(error.kind(), ErrorKind::Schema | ErrorKind::Unsupported) => Ok(None),
            since => since,
        }
    }

    /// The consumer of a shard reads only that shard's row. The group is paused if any shard is.
    async fn set_paused(&self, row: &str, is_paused: bool) -> Result<bool> {
        // This also fails if a shard is down, before any other has changed.
        let was_paused = self.read_pause(row).await?.is_some();
        let (shards, mut has_changed) = (Shards::of(self.store()), false);
        for shard in shards.each() {
            has_changed |= set_paused(shard, &self.group, row, is_paused).await?;
        }
        Ok(has_changed && was_paused != is_paused)
    }

    /// Returns the time of the earliest pause of a shard.
    pub(super) async fn read_pause(&self, row: &str) -> Result<Option<SystemTime>> {
        if self.store.checkpoints().is_none() {
            let text = "this store cannot pause a group, because it keeps no checkpoints; stop the consumers instead";
            return Err(Error::new(ErrorKind::Unsupported, text));
        }
        let (shards, mut times) = (Shards::of(self.store()), Vec::new());
        for shard in shards.each() {
            times.extend(since(&shard.read_checkpoints(&self.group, row).await?));
        }
        Ok(times.into_iter().min())
    }
}

/// Returns whether this call has made the change.
async fn set_paused(shard: &dyn Checkpoints, group: &ConsumerGroup, row: &str, is_paused: bool) -> Result<bool> {
    let mut has_changed = false;
    let mut refusals = 0;
    while refusals < ATTEMPTS {
        let read = shard.read_checkpoints(group, row).await?;
        let since = to_ticks(since(&read).unwrap_or(read.now), SECOND);
        let text = format!(r#"{{"since":{since},"id":"{}"}}"#, MessageId::random());
        // A wrapper that does not forward `per_shard` has a row for each paused shard, and pauses all with any write.
        let swap = match (read.rows.keys().next(), is_paused) {
            (None, false) => return Ok(has_changed),
            (Some(name), false) => read.swap(name, None),
            (name, true) => read.swap(name.map_or(row, String::as_str), Some(&text)),
        };
        match shard.swap_checkpoint(group, swap).await? {
            true if is_paused => return Ok(read.rows.is_empty()),
            true => has_changed = true,
            false => refusals += 1,
        }
    }
    Err(Error::new(
        ErrorKind::Conflict,
        "somebody else keeps pausing or resuming the group; try again",
    ))
}

fn since(read: &CheckpointRows) -> Option<SystemTime> {
    let seconds = |text: &String| serde_json::from_str::<Pause>(text).unwrap_or_default().since;
    let earliest = read.rows.values().map(seconds).min()?;
    Some(from_ticks(earliest, SECOND).unwrap_or(read.now))
}
