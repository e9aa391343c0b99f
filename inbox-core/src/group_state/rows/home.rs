//! [`HomeRow`]: identifies the *home* shard, which stores a group's schedules and rate limits.

use std::time::{Duration, SystemTime};

use serde_json::{Value, json};
use uuid::Uuid;

use super::table::{GroupState, HOME, Rows};
use crate::error::{Error, ErrorKind, Result};
use crate::store::{from_ticks, to_ticks};

const TICK: Duration = Duration::from_micros(1);

/// The row in which a shard records whether it is the *home* shard.
///
/// A group with several database shards elects one of them, the home, to store its schedules and rate limits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HomeRow {
    /// The latest election of a home shard that this shard knows about.
    pub term: Term,
    role: HomeRole,
}

/// Identifies one election of the home shard, the shard that stores a group's schedules and rate limits.
///
/// As in Raft, a later election has a higher term number. A random id breaks ties between concurrent elections.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Term {
    /// The term number, starting at 1.
    pub number: u64,
    id: String,
}

/// A shard's role after an election of the home shard, which stores the group's schedules and rate limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HomeRole {
    /// This shard is the home: it stores the group's schedules and rate limits. The time is when it took over from the
    /// previous home, or `None` if there was no previous home.
    Home(Option<SystemTime>),
    /// This shard has been elected to store the group's schedules and rate limits, but has not taken over yet. It takes
    /// over once all other shards have recorded the election.
    Successor,
    /// Another shard stores the group's schedules and rate limits. This shard only records the election.
    Witness,
}

impl GroupState<'_> {
    /// Reads the row that says whether this shard is the home, the shard that stores schedules and rate limits.
    pub async fn home(self) -> Result<Rows<HomeRow>> {
        self.read(HOME).await
    }

    /// Writes the row that says whether this shard is the home, the shard that stores schedules and rate limits.
    /// Returns `false` and writes nothing if the row has changed since `old` was read.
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

    /// Builds the row in which a shard records this election and the `role` that the election gave it.
    pub fn row(&self, role: HomeRole) -> HomeRow {
        let term = self.clone();
        HomeRow { term, role }
    }
}

impl HomeRow {
    /// Returns the role that the election `term` gave this shard, or `None` if this row records a different election.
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
