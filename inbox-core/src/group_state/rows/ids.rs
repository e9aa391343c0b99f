//! [`IdOrder`]: which messages of a group get ordered ids, and the row among its checkpoints that says so.

use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use super::table::{GroupState, IDS, Rows};
use crate::error::{Error, ErrorKind, Result};
use crate::store::{from_ticks, to_ticks};

const TICK: Duration = Duration::from_millis(1);

/// Which messages get ordered ids, by the number in their id.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IdOrder {
    /// None.
    Unordered,
    /// All from a number on. Each message with a number has a second record, under its id of the other kind.
    Switching {
        /// The lowest number with an ordered id.
        first: u64,
    },
    /// All from a number on. Only those of the switch have a second record.
    Ordered {
        /// The lowest number with an ordered id.
        first: u64,
        /// The lowest such number without a second record.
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

    /// Returns whether a message with this number is recorded under both kinds of id.
    pub fn records_twice(self, number: u64) -> bool {
        match self {
            Self::Unordered => false,
            Self::Switching { .. } => true,
            Self::Ordered { first, end } => (first..end).contains(&number),
        }
    }
}

/// What a group's consumers have noted. Without the row, the group is unordered.
#[derive(Debug, Clone, Copy)]
pub struct IdOrderRow {
    /// The group's setting.
    pub order: IdOrder,
    /// When it was noted, by the store's clock.
    pub since: SystemTime,
}

/// The row's text, which is part of the stored format.
#[derive(Serialize, Deserialize)]
struct Stored {
    first: u64,
    switching: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    end: Option<u64>,
    since: i64,
}

impl GroupState<'_> {
    /// Reads the setting of ordered ids.
    pub async fn ids(self) -> Result<Rows<IdOrderRow>> {
        self.read(IDS).await
    }

    /// Notes another setting.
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
    /// Returns the setting, or [`ErrorKind::Schema`] if its text is unknown.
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

    /// Returns the row's text, or `None` if the group needs no row.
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
