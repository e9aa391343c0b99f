//! [`Overview`]: several kinds of rows from one request.

use super::table::{IDS, LIMITS, PAUSED, TIMERS_PAUSED};
use super::{IdOrderRow, LimitRow, Pause, Rows};
use crate::store::CheckpointRows;

/// The rows that can keep a group from working.
pub(crate) struct Overview {
    pub(crate) pause: Rows<Pause>,
    pub(crate) timer_pause: Rows<Pause>,
    pub(crate) limits: Rows<LimitRow>,
    pub(crate) ids: Rows<IdOrderRow>,
}

impl Overview {
    /// Finds these rows in a read of the whole group.
    pub(crate) fn from_rows(all: &CheckpointRows) -> Self {
        Self {
            pause: Rows::from_rows(all, PAUSED),
            timer_pause: Rows::from_rows(all, TIMERS_PAUSED),
            limits: Rows::from_rows(all, LIMITS),
            ids: Rows::from_rows(all, IDS),
        }
    }
}
