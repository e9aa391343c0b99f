//! [`IdOrder`], a group's stored setting for the format of its message ids.
//!
//! An *unordered* id is a plain hash of the producer's id. An *ordered* id starts with the message's sequence number or
//! timestamp.

use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use super::table::{GroupState, IDS, Rows, StateRow};
use crate::error::Result;
use crate::store::{from_ticks, to_ticks};

const TICK: Duration = Duration::from_millis(1);

/// Which of a group's messages get ordered ids.
///
/// By default, a message's id is *unordered*: a plain hash of the producer's id. An *ordered* id starts with the
/// message's sequence number or timestamp, such as the 17 in `order-17`. New records are then adjacent in the index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IdOrder {
    /// Every message's id is a plain hash.
    Unordered,
    /// The group is migrating from plain hashes to ordered ids, which start with the message's sequence number or
    /// timestamp.
    ///
    /// Every message that has such a number is recorded under both ids, so that old and new processes both recognize
    /// its duplicates. From number `first` on, the ordered id is the message's main id.
    Switching {
        /// The lowest number with an ordered id.
        first: u64,
    },
    /// The group uses ordered ids, which start with the message's sequence number or timestamp. That number decides how
    /// a message is recorded:
    ///
    /// - below `first`: under its plain hash, as before the migration to ordered ids,
    /// - in `first..end`: under its ordered id, and also under its plain hash,
    /// - from `end` on: only under its ordered id.
    Ordered {
        /// The lowest number with an ordered id.
        first: u64,
        /// The lowest number that is recorded only under its ordered id.
        end: u64,
    },
}

impl IdOrder {
    /// Returns the lowest number with an ordered id.
    pub const fn first(self) -> Option<u64> {
        match self {
            Self::Unordered => None,
            Self::Switching { first } | Self::Ordered { first, .. } => Some(first),
        }
    }

    /// Returns whether a message with this number gets an ordered id.
    pub fn applies_to(self, number: u64) -> bool {
        self.first().is_some_and(|first| first <= number)
    }

    /// Returns whether the message with this sequence number or timestamp gets two records, one in each id format. A
    /// group writes both while it migrates from plain hashes to ordered ids.
    pub fn records_twice(self, number: u64) -> bool {
        match self {
            Self::Unordered => false,
            Self::Switching { .. } => true,
            Self::Ordered { first, end } => (first..end).contains(&number),
        }
    }
}

/// The row that stores a group's message id format. If the row is missing, the group's ids are plain hashes. The JSON
/// representation is part of the stored format.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct IdOrderRow {
    first: u64,
    switching: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    end: Option<u64>,
    since: i64,
}

impl StateRow for IdOrderRow {
    const NAME: &str = IDS;
    const IF_CORRUPT: Option<&str> =
        Some("which ids the group uses; a newer version, or another program, has written it");
}

impl GroupState<'_> {
    /// Stores `order` as the group's message id format.
    pub async fn set_id_order(self, old: &Rows<IdOrderRow>, order: IdOrder) -> Result<bool> {
        let end = match order {
            IdOrder::Ordered { end, .. } => Some(end),
            IdOrder::Unordered | IdOrder::Switching { .. } => None,
        };
        let row = order.first().map(|first| IdOrderRow {
            first,
            switching: end.is_none(),
            end,
            since: to_ticks(old.now(), TICK),
        });
        self.write(old, row.as_ref()).await
    }
}

impl Rows<IdOrderRow> {
    /// Returns the group's setting.
    pub fn order(&self) -> Result<IdOrder> {
        Ok(match self.get()? {
            None => IdOrder::Unordered,
            Some(row) if row.switching => IdOrder::Switching { first: row.first },
            Some(IdOrderRow { first, end, .. }) => {
                let end = end.unwrap_or(first);
                IdOrder::Ordered { first, end }
            }
        })
    }

    /// Returns when the setting was stored, by the store's clock.
    pub fn stored_at(&self) -> Result<SystemTime> {
        let since = self.get()?.and_then(|row| from_ticks(row.since, TICK));
        Ok(since.unwrap_or(self.now()))
    }
}
