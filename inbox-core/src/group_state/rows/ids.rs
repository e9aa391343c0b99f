//! [`IdOrder`], a group's stored setting for the format of its message ids.
//!
//! An *unordered* id is a plain hash of the producer's id. An *ordered* id starts with the message's sequence number or
//! timestamp.

use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use super::table::{GroupState, IDS, Rows};
use crate::error::{Error, ErrorKind, Result};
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

/// The row that stores a group's message id format. If the row is missing, the group's ids are plain hashes.
#[derive(Debug, Clone, Copy)]
pub struct IdOrderRow {
    /// The group's setting.
    pub order: IdOrder,
    /// When the setting was stored, by the store's clock.
    pub since: SystemTime,
}

/// The JSON representation of the row, which is part of the stored format.
#[derive(Serialize, Deserialize)]
struct Stored {
    first: u64,
    switching: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    end: Option<u64>,
    since: i64,
}

impl GroupState<'_> {
    /// Reads the row that stores the group's message id format.
    pub async fn ids(self) -> Result<Rows<IdOrderRow>> {
        self.read(IDS).await
    }

    /// Stores `order` as the group's message id format. Returns `false` and writes nothing if the row has changed since
    /// `old` was read.
    pub async fn set_ids(self, old: &Rows<IdOrderRow>, order: IdOrder) -> Result<bool> {
        let text = IdOrderRow {
            order,
            since: old.now(),
        }
        .to_json();
        self.swap(&old.read, IDS, text.as_deref()).await
    }
}

impl Rows<IdOrderRow> {
    /// Returns the setting, or an [`ErrorKind::Schema`] error if the row cannot be parsed.
    pub fn get(&self) -> Result<IdOrderRow> {
        let Some(text) = self.read.rows.get(IDS) else {
            return Ok(IdOrderRow {
                order: IdOrder::Unordered,
                since: self.now(),
            });
        };
        IdOrderRow::parse(text).ok_or_else(|| {
            let text = "cannot read which ids the group uses; a newer version of the inbox, or another program, has written \
                        the row `ids` among the checkpoints";
            Error::new(ErrorKind::Schema, text)
        })
    }
}

impl IdOrderRow {
    fn parse(text: &str) -> Option<Self> {
        let stored: Stored = serde_json::from_str(text).ok()?;
        let first = stored.first;
        let order = if stored.switching {
            IdOrder::Switching { first }
        } else {
            let end = stored.end.unwrap_or(first);
            IdOrder::Ordered { first, end }
        };
        let since = from_ticks(stored.since, TICK)?;
        Some(Self { order, since })
    }

    /// Serializes the row. Returns `None` for the default setting, [`IdOrder::Unordered`], which is stored by deleting
    /// the row.
    fn to_json(self) -> Option<String> {
        let end = match self.order {
            IdOrder::Ordered { end, .. } => Some(end),
            IdOrder::Unordered | IdOrder::Switching { .. } => None,
        };
        let stored = Stored {
            first: self.order.first()?,
            switching: end.is_none(),
            end,
            since: to_ticks(self.since, TICK),
        };
        Some(serde_json::to_string(&stored).unwrap_or_else(|_| unreachable!("it has only numbers")))
    }
}
