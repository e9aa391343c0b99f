//! [`Pause`]: a pause of a group, or only of its timers.

use std::time::{Duration, SystemTime};

use serde::Deserialize;

use super::table::{GroupState, PAUSED, Rows, TIMERS_PAUSED};
use crate::error::{Error, ErrorKind, Result};
use crate::group_state::{PauseCause, TimerPause};
use crate::message::MessageId;
use crate::store::{from_ticks, to_ticks};

const SECOND: Duration = Duration::from_secs(1);

/// How many compare-and-swaps a pause or resume may lose to concurrent writers before it fails.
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
    /// Set if a consumer stored the pause. An operator's pause omits the field, in version 0.2.0 too, so pausing again
    /// keeps the pause from ending by itself.
    #[serde(default)]
    doubt: bool,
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
        self.read_prefix(pause.name()).await
    }

    /// Pauses the timers because of [doubt](PauseCause::Doubt) about a gap that was found at `found_at`. Leaves an
    /// operator's pause as it is.
    pub async fn pause_for_doubt(self, found_at: SystemTime) -> Result<()> {
        for attempt in 0..ATTEMPTS {
            let found = self.pause(Pause::OfTimers).await?;
            let pause = found.get();
            // After a lost swap, another partition has just done our work.
            if pause.is_some_and(|pause| pause.cause == PauseCause::Operator || attempt > 0) {
                return Ok(());
            }
            let since = to_ticks(pause.map_or(found_at, |pause| pause.since.min(found_at)), SECOND);
            // The new id makes `end_pause` fail for a consumer that has not seen the latest messages of the gap.
            let text = format!(r#"{{"since":{since},"id":"{}","doubt":true}}"#, MessageId::random());
            if self.swap(&found.read, TIMERS_PAUSED, Some(&text)).await? {
                return Ok(());
            }
        }
        Err(contention_error())
    }

    /// Ends the timers' pause. Returns `false` if the pause has changed since it was read.
    pub async fn end_pause(self, found: &Rows<Pause>) -> Result<bool> {
        let Some(name) = found.read.rows.keys().next() else {
            return Ok(false);
        };
        self.swap(&found.read, name, None).await
    }

    /// Pauses or resumes for an operator. Returns `false` if the shard was already in the requested state.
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
                true if is_paused => return Ok(!found.get().is_some_and(TimerPause::is_of_operator)),
                true => has_changed = true,
                false => conflicts += 1,
            }
        }
        Err(contention_error())
    }
}

fn contention_error() -> Error {
    Error::new(
        ErrorKind::Conflict,
        "somebody else keeps pausing or resuming the group; try again",
    )
}

impl Rows<Pause> {
    /// Returns when the pause began, or `None` if there is no pause.
    pub fn since(&self) -> Option<SystemTime> {
        self.get().map(|pause| pause.since)
    }

    /// Returns the pause, or `None` if there is none. A corrupt row counts as an operator's pause.
    pub fn get(&self) -> Option<TimerPause> {
        let parse = |text: &String| {
            let Stored { since, doubt } = serde_json::from_str(text).unwrap_or_default();
            TimerPause {
                since: from_ticks(since, SECOND).unwrap_or(self.now()),
                cause: if doubt { PauseCause::Doubt } else { PauseCause::Operator },
            }
        };
        self.read.rows.values().map(parse).reduce(TimerPause::merge)
    }
}
