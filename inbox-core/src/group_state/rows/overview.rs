//! [`Overview`]: a group's pauses, rate limits and message id format, all from a single database read.

use super::table::{IDS, LIMITS, PAUSED, TIMERS_PAUSED};
use super::{IdOrderRow, LimitRow, Pause, Rows};
use crate::store::CheckpointRows;

/// The stored settings that a health check inspects, because each of them can stop a group from processing messages.
pub(crate) struct Overview {
    pub(crate) pause: Rows<Pause>,
    pub(crate) timer_pause: Rows<Pause>,
    pub(crate) limits: Rows<LimitRow>,
    pub(crate) ids: Rows<IdOrderRow>,
}

impl Overview {
    /// Extracts the overview from `all`, a read of all the group's rows in the checkpoint table.
    pub(crate) fn from_rows(all: &CheckpointRows) -> Self {
        Self {
            pause: Rows::from_rows(all, PAUSED),
            timer_pause: Rows::from_rows(all, TIMERS_PAUSED),
            limits: Rows::from_rows(all, LIMITS),
            ids: Rows::from_rows(all, IDS),
        }
    }
}
