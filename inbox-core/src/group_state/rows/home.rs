//! [`HomeRow`]: identifies the *home* shard, which stores a group's schedules and rate limits.

use std::time::{Duration, SystemTime};

use serde_json::{Value, json};
use uuid::Uuid;

use super::table::{GroupState, HOME, Rows};
use crate::error::{Error, ErrorKind, Result};
use crate::store::{from_ticks, to_ticks};

const TICK: Duration = Duration::from_micros(1);

/// One shard's view of the election of the home shard, which stores the group's schedules and rate limits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HomeRow {
    /// The latest election term that this shard knows about.
    pub term: Term,
    role: HomeRole,
}

/// Identifies one election of the home shard. Terms are ordered by number, and a random id breaks ties between
/// concurrent elections.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Term {
    /// The term number, starting at 1.
    pub number: u64,
    id: String,
}

/// A shard's role in one term of the home shard election.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HomeRole {
    /// This shard is the home. Contains the time at which it took over, or `None` if it is the group's first home.
    Home(Option<SystemTime>),
    /// This shard has been elected, and becomes the home once all other shards have stored the new term.
    Successor,
    /// Another shard is the home.
    Witness,
}

impl GroupState<'_> {
    /// Reads this shard's view of the home shard election.
    pub async fn home(self) -> Result<Rows<HomeRow>> {
        self.read(HOME).await
    }

    /// Stores a new role or term for this shard, unless the row has changed since `old` was read.
    pub async fn set_home(self, old: &Rows<HomeRow>, new: &HomeRow) -> Result<bool> {
        self.swap(&old.read, HOME, Some(&new.to_json())).await
    }
}

impl Rows<HomeRow> {
    /// Returns the row if it exists, or an [`ErrorKind::Schema`] error if it cannot be parsed.
    pub fn get(&self) -> Result<Option<HomeRow>> {
        self.read.rows.get(HOME).map(|text| HomeRow::parse(text)).transpose()
    }
}

impl Term {
    /// Creates a term with a random id.
    pub fn new(number: u64) -> Self {
        let id = Uuid::new_v4().to_string();
        Self { number, id }
    }

    /// Returns the row to store for a shard that has `role` in this term.
    pub fn row(&self, role: HomeRole) -> HomeRow {
        let term = self.clone();
        HomeRow { term, role }
    }
}

impl HomeRow {
    /// Returns the shard's role in `term`, or `None` if the row belongs to a different term.
    pub fn role_in(&self, term: &Term) -> Option<HomeRole> {
        (self.term == *term).then_some(self.role)
    }

    fn to_json(&self) -> String {
        let (role, since) = match self.role {
            HomeRole::Home(since) => ("home", since.map(|time| to_ticks(time, TICK))),
            HomeRole::Successor => ("successor", None),
            HomeRole::Witness => ("witness", None),
        };
        json!({ "term": self.term.number, "id": self.term.id, "role": role, "since": since }).to_string()
    }

    /// Parses the JSON that [`to_json`](Self::to_json) writes.
    fn parse(text: &str) -> Result<Self> {
        let row = serde_json::from_str(text).unwrap_or_default();
        Self::from_value(&row).ok_or_else(|| {
            let text = "cannot read which shard keeps schedules and rate limits; a newer version of the inbox, or another \
                        program, has written the row `home` among the checkpoints";
            Error::new(ErrorKind::Schema, text)
        })
    }

    fn from_value(row: &Value) -> Option<Self> {
        let role = match row["role"].as_str()? {
            "home" => HomeRole::Home(row["since"].as_i64().and_then(|ticks| from_ticks(ticks, TICK))),
            "successor" => HomeRole::Successor,
            "witness" => HomeRole::Witness,
            _ => return None,
        };
        let term = Term {
            number: row["term"].as_u64()?,
            id: row["id"].as_str()?.into(),
        };
        Some(Self { term, role })
    }
}
