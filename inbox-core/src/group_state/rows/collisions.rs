//! [`OldCollisions`]: whether a group may have dead-lettered reused ids without redating the first message's record.

use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use super::table::{COLLISIONS, GroupState, Rows};
use crate::error::Result;
use crate::store::{from_ticks, to_ticks};

const TICK: Duration = Duration::from_millis(1);

/// Whether consumers of version 0.1 may have dead-lettered messages that reused an id. Those consumers left the first
/// message's record alone, so a purge can delete it while duplicates of the dead letter still arrive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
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

impl GroupState<'_> {
    /// Reads the row that stores the group's [`OldCollisions`].
    pub async fn old_collisions(self) -> Result<Rows<OldCollisions>> {
        self.read(COLLISIONS).await
    }

    /// Stores `new`. Returns `false` and writes nothing if the row has changed since `old` was read.
    pub async fn set_old_collisions(self, old: &Rows<OldCollisions>, new: OldCollisions) -> Result<bool> {
        let before = match new {
            OldCollisions::None => None,
            OldCollisions::Before(time) => Some(to_ticks(time, TICK)),
        };
        let text = serde_json::to_string(&Stored { before }).unwrap_or_else(|_| unreachable!("it has only a number"));
        self.swap(&old.read, COLLISIONS, Some(&text)).await
    }
}

impl Rows<OldCollisions> {
    /// Returns the row's value, or `None` if the row is missing or corrupt.
    pub fn get(&self) -> Option<OldCollisions> {
        let stored: Stored = serde_json::from_str(self.read.rows.get(COLLISIONS)?).ok()?;
        match stored.before {
            Some(ticks) => from_ticks(ticks, TICK).map(OldCollisions::Before),
            None => Some(OldCollisions::None),
        }
    }
}
