//! [`OldCollisions`]: whether a group may have dead-lettered reused ids without redating the first message's record.

use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use super::table::{COLLISIONS, StateRow};
use crate::store::{from_ticks, to_ticks};

const TICK: Duration = Duration::from_millis(1);

/// Whether consumers of version 0.1 may have dead-lettered messages that reused an id. Those consumers left the first
/// message's record alone, so a purge can delete it while duplicates of the dead letter still arrive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Stored", into = "Stored")]
pub enum OldCollisions {
    /// The group had not run when its first consumer of a later version started.
    None,
    /// They may have done so before this time, by the store's clock.
    Before(SystemTime),
}

/// The JSON representation of the row, which is part of the stored format.
#[derive(Serialize, Deserialize)]
struct Stored {
    before: Option<i64>,
}

impl StateRow for OldCollisions {
    const NAME: &str = COLLISIONS;
}

impl From<OldCollisions> for Stored {
    fn from(row: OldCollisions) -> Self {
        let before = match row {
            OldCollisions::None => None,
            OldCollisions::Before(time) => Some(to_ticks(time, TICK)),
        };
        Self { before }
    }
}

impl TryFrom<Stored> for OldCollisions {
    type Error = &'static str;

    fn try_from(stored: Stored) -> Result<Self, Self::Error> {
        let Some(ticks) = stored.before else {
            return Ok(Self::None);
        };
        from_ticks(ticks, TICK).map(Self::Before).ok_or("time out of range")
    }
}
