//! [`Pause`]: an operator's pause of a group, or only of its timers.

use std::time::{Duration, SystemTime};

use serde::Deserialize;

use super::table::{GroupState, PAUSED, Rows, TIMERS_PAUSED};
use crate::error::{Error, ErrorKind, Result};
use crate::message::MessageId;
use crate::store::{from_ticks, to_ticks};

const SECOND: Duration = Duration::from_secs(1);

/// How many compare-and-swaps a pause or resume may lose to concurrent operators before it fails.
const ATTEMPTS: usize = 5;

/// What an operator can pause.
#[derive(Debug, Clone, Copy)]
pub enum Pause {
    /// All messages.
    OfGroup,
    /// Timers and schedules.
    OfTimers,
}

#[derive(Default, Deserialize)]
struct Stored {
    /// When the pause began, in seconds since the Unix epoch.
    since: i64,
}

impl Pause {
    const fn name(self) -> &'static str {
        match self {
            Self::OfGroup => PAUSED,
            Self::OfTimers => TIMERS_PAUSED,
        }
    }
}

impl GroupState<'_> {
    /// Reads the row for this kind of pause. The row exists only while the pause is in effect.
    pub async fn pause(self, pause: Pause) -> Result<Rows<Pause>> {
        self.read(pause.name()).await
    }

    /// Pauses or resumes. Returns `false` if the shard was already in the requested state.
    pub(crate) async fn set_paused(self, pause: Pause, is_paused: bool) -> Result<bool> {
        let mut has_changed = false;
        let mut conflicts = 0;
        while conflicts < ATTEMPTS {
            let found = self.pause(pause).await?;
            let since = to_ticks(found.since().unwrap_or(found.now()), SECOND);
            let text = format!(r#"{{"since":{since},"id":"{}"}}"#, MessageId::random());
            // Normally we find at most one row. But if a custom wrapper around a sharded store does not forward
            // `Checkpoints::per_shard`, we see all shards merged, with a row for each paused shard: `paused`,
            // `paused@1` and so on. We therefore use the name that we found. To resume, the loop deletes these rows one
            // by one. To pause, one write is enough, because the sharded store copies it to every shard.
            let name = match found.read.rows.keys().next() {
                Some(name) => name.as_str(),
                None if is_paused => pause.name(),
                None => return Ok(has_changed),
            };
            match self.swap(&found.read, name, is_paused.then_some(&text)).await? {
                true if is_paused => return Ok(found.since().is_none()),
                true => has_changed = true,
                false => conflicts += 1,
            }
        }
        Err(Error::new(
            ErrorKind::Conflict,
            "somebody else keeps pausing or resuming the group; try again",
        ))
    }
}

impl Rows<Pause> {
    /// Returns when the pause began, or `None` if there is no pause.
    pub fn since(&self) -> Option<SystemTime> {
        let seconds = |text: &String| serde_json::from_str::<Stored>(text).unwrap_or_default().since;
        let earliest = self.read.rows.values().map(seconds).min()?;
        Some(from_ticks(earliest, SECOND).unwrap_or(self.now()))
    }
}
