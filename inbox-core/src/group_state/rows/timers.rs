//! [`TimerState`]: whether a group's timers are paused, or wait for a repair of lost commits.

use std::time::{Duration, SystemTime};

use serde::Deserialize;

use super::Pause;
use super::table::{GroupState, Rows, TIMERS_PAUSED, TIMERS_WAIT};
use crate::error::Result;
use crate::store::to_ticks;

/// The common prefix of the rows, which lets one request read both.
const PREFIX: &str = "timers-";

const MILLISECOND: Duration = Duration::from_millis(1);

/// How long timers wait after the last [`GroupState::mark_repair`]. The marker expires, so that a consumer that crashes
/// during a repair cannot stop the timers for good.
const REPAIR_MARKER_TTL: Duration = Duration::from_secs(6);

/// What timers must know before they fire.
#[derive(Debug)]
pub struct TimerState {
    /// The store's time.
    pub now: SystemTime,
    /// The store's [timeline](crate::CheckpointRows::timeline).
    pub timeline: String,
    /// The row of the timers' pause.
    pub pause: Rows<Pause>,
    /// Whether a consumer is rerunning messages whose commits the database has lost, or is keeping them as dead
    /// letters.
    pub is_repairing: bool,
}

#[derive(Deserialize)]
struct Marker {
    /// When the marker was written, in milliseconds since the Unix epoch.
    at: i64,
}

impl GroupState<'_> {
    /// Reads whether the timers may fire.
    pub async fn timers(self) -> Result<TimerState> {
        let read = self.read_prefix::<()>(PREFIX).await?.read;
        // A marker far in the future means that the store's clock has jumped back. Do not wait for it to catch up.
        let is_fresh =
            |Marker { at }| u128::from(at.abs_diff(to_ticks(read.now, MILLISECOND))) < REPAIR_MARKER_TTL.as_millis();
        let marker = read.rows.get(TIMERS_WAIT);
        Ok(TimerState {
            now: read.now,
            pause: Rows::from_rows(&read, TIMERS_PAUSED),
            is_repairing: marker.is_some_and(|text| serde_json::from_str(text).is_ok_and(is_fresh)),
            timeline: read.timeline,
        })
    }

    /// Makes the timers and schedules of all processes wait for the next six seconds.
    pub async fn mark_repair(self) -> Result<()> {
        let read = self.read_prefix::<()>(TIMERS_WAIT).await?.read;
        let text = format!(r#"{{"at":{}}}"#, to_ticks(read.now, MILLISECOND));
        // If the swap fails, another consumer has just renewed the marker.
        if read.rows.get(TIMERS_WAIT) != Some(&text) {
            self.swap(&read, TIMERS_WAIT, Some(&text)).await?;
        }
        Ok(())
    }
}
