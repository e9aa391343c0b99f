//! [`HomeRow`]: identifies the *home* shard, which stores a group's schedules and rate limits.

use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::table::{HOME, StateRow};
use crate::store::{from_ticks, to_ticks};

const TICK: Duration = Duration::from_micros(1);

/// The row in which a shard records whether it is the *home* shard.
///
/// A group with several database shards elects one of them, the home, to store its schedules and rate limits.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Stored", into = "Stored")]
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

impl StateRow for HomeRow {
    const NAME: &str = HOME;
    const IF_CORRUPT: Option<&str> =
        Some("which shard keeps schedules and rate limits; a newer version, or another program, has written it");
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
}

/// The JSON representation of the row, which is part of the stored format.
#[derive(Serialize, Deserialize)]
struct Stored {
    id: String,
    role: StoredRole,
    since: Option<i64>,
    term: u64,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum StoredRole {
    Home,
    Successor,
    Witness,
}

impl From<HomeRow> for Stored {
    fn from(row: HomeRow) -> Self {
        let (role, since) = match row.role {
            HomeRole::Home(since) => (StoredRole::Home, since.map(|time| to_ticks(time, TICK))),
            HomeRole::Successor => (StoredRole::Successor, None),
            HomeRole::Witness => (StoredRole::Witness, None),
        };
        let Term { number: term, id } = row.term;
        Self { id, role, since, term }
    }
}

impl From<Stored> for HomeRow {
    fn from(Stored { id, role, since, term }: Stored) -> Self {
        Term { number: term, id }.row(match role {
            StoredRole::Home => HomeRole::Home(since.and_then(|ticks| from_ticks(ticks, TICK))),
            StoredRole::Successor => HomeRole::Successor,
            StoredRole::Witness => HomeRole::Witness,
        })
    }
}
