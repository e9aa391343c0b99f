//! [`HomeRow`]: names the *home*, the shard that keeps a group's schedules and rate limits.

use std::time::{Duration, SystemTime};

use serde_json::{Value, json};
use uuid::Uuid;

use super::table::{GroupState, HOME, Rows};
use crate::error::{Error, ErrorKind, Result};
use crate::store::{from_ticks, to_ticks};

const TICK: Duration = Duration::from_micros(1);

/// What one shard knows of the home.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HomeRow {
    /// The newest choice of which it has learned.
    pub term: Term,
    role: HomeRole,
}

/// One choice of a home. A later one is greater, and the id decides between two that were made at the same time.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Term {
    /// Counts from 1.
    pub number: u64,
    id: String,
}

/// What a shard is in a term.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HomeRole {
    /// With the time at which it has taken over, unless it is the first home.
    Home(Option<SystemTime>),
    /// It becomes the home when the other shards know of that.
    Successor,
    /// Another shard is the home.
    Witness,
}

impl GroupState<'_> {
    /// Reads what this shard knows of the home.
    pub async fn home(self) -> Result<Rows<HomeRow>> {
        self.read(HOME).await
    }

    /// Gives this shard another role or term.
    pub async fn set_home(self, old: &Rows<HomeRow>, new: &HomeRow) -> Result<bool> {
        self.swap(&old.read, HOME, Some(&new.to_json())).await
    }
}

impl Rows<HomeRow> {
    /// Returns the row if there is one, or [`ErrorKind::Schema`] if its text is unknown.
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

    /// Returns the row of a shard in this term.
    pub fn row(&self, role: HomeRole) -> HomeRow {
        let term = self.clone();
        HomeRow { term, role }
    }
}

impl HomeRow {
    /// Returns `None` if the row is of another term.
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

    /// The reverse of [`to_json`](Self::to_json).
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
