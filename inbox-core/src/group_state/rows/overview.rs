//! [`Overview`]: several kinds of rows from one request.

use super::table::{IDS, LIMITS, PAUSED, TIMERS_PAUSED};
use super::{IdOrderRow, LimitRow, Pause, Rows};
use crate::store::CheckpointRows;

/// The rows that can keep a group from working.
pub(crate) struct Overview {
    pub(crate) pause: Rows<Pause>,
    pub(crate) pause_of_timers: Rows<Pause>,
    pub(crate) limits: Rows<LimitRow>,
    pub(crate) ids: Rows<IdOrderRow>,
}

impl Overview {
    /// Finds these rows in a read of the whole group.
    pub(crate) fn within(all: &CheckpointRows) -> Self {
        Self {
            pause: Rows::within(all, PAUSED),
            pause_of_timers: Rows::within(all, TIMERS_PAUSED),
            limits: Rows::within(all, LIMITS),
            ids: Rows::within(all, IDS),
        }
    }
}
