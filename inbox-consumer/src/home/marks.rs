//! [`Mark`]: the row by which each shard names the home, and [`next_step`], which makes all rows agree. It does no I/O.
//!
//! The row is part of the stored format.

use std::time::{Duration, SystemTime};

use inbox_core::uuid::Uuid;
use inbox_core::{Error, ErrorKind, Result, from_ticks, to_ticks};
use serde_json::{Value, json};

const TICK: Duration = Duration::from_micros(1);

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Mark {
    term: Term,
    role: Role,
}

/// One choice of a home. A later one is greater, and the id decides between two that were made at the same time.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Term {
    number: u64,
    id: String,
}

/// What a shard is in a term.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    /// With the time at which it has taken over, unless it is the first home.
    Home(Option<SystemTime>),
    /// It becomes the home when the other shards know of that.
    Successor,
    /// Another shard is the home.
    Witness,
}

/// The home of a consumer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Place {
    pub(crate) position: usize,
    /// A former home may have enqueued the runs up to this time.
    pub(crate) since: Option<SystemTime>,
}

pub(super) enum Step {
    /// All shards name this home.
    Stay(Place),
    /// Write these marks, and look again.
    Write(Vec<(usize, Mark)>),
    /// No shard of this process is the home, so the one at this position gets this mark.
    TakeOver(usize, Mark),
}

/// Decides by the marks of all shards. If none has any, the `preferred` one becomes the home.
pub(super) fn next_step(marks: &[Option<Mark>], preferred: usize, now: SystemTime) -> Step {
    let Some(term) = marks.iter().flatten().map(|mark| &mark.term).max() else {
        return Step::Write(vec![(preferred, Term::new(1).mark(Role::Home(None)))]);
    };
    let role_at = |position: usize| marks[position].as_ref().and_then(|mark| mark.role_in(term));
    let (informed, uninformed): (Vec<usize>, Vec<usize>) =
        (0..marks.len()).partition(|position| role_at(*position).is_some());
    let Some(home) = informed
        .iter()
        .find(|position| role_at(**position) != Some(Role::Witness))
    else {
        // The processes that still use the former home list a witness too, so they can follow.
        return Step::TakeOver(informed[0], Term::new(term.number + 1).mark(Role::Successor));
    };
    if !uninformed.is_empty() {
        let witness = |position| (position, term.mark(Role::Witness));
        return Step::Write(uninformed.into_iter().map(witness).collect());
    }
    match role_at(*home) {
        Some(Role::Home(since)) => Step::Stay(Place { position: *home, since }),
        _ => Step::Write(vec![(*home, term.mark(Role::Home(Some(now))))]),
    }
}

/// Returns the home that the newest of some marks name, if it is among them.
pub(super) fn newest_home(marks: &[Option<Mark>]) -> Option<Place> {
    let term = marks.iter().flatten().map(|mark| &mark.term).max()?;
    let home = |(position, mark): (usize, &Option<Mark>)| match mark.as_ref()?.role_in(term)? {
        Role::Home(since) => Some(Place { position, since }),
        Role::Successor | Role::Witness => None,
    };
    marks.iter().enumerate().find_map(home)
}

impl Term {
    fn new(number: u64) -> Self {
        let id = Uuid::new_v4().to_string();
        Self { number, id }
    }

    fn mark(&self, role: Role) -> Mark {
        let term = self.clone();
        Mark { term, role }
    }
}

impl Mark {
    fn role_in(&self, term: &Term) -> Option<Role> {
        (self.term == *term).then_some(self.role)
    }

    pub(super) fn text(&self) -> String {
        let (role, since) = match self.role {
            Role::Home(since) => ("home", since.map(|time| to_ticks(time, TICK))),
            Role::Successor => ("successor", None),
            Role::Witness => ("witness", None),
        };
        json!({ "term": self.term.number, "id": self.term.id, "role": role, "since": since }).to_string()
    }

    /// The reverse of [`text`](Self::text).
    pub(super) fn read(text: &str) -> Result<Self> {
        let row = serde_json::from_str(text).unwrap_or_default();
        Self::of_row(&row).ok_or_else(|| {
            let text = "cannot read which shard keeps schedules and rate limits; a newer version of the inbox, or another \
                        program, has written the row `home` among the checkpoints";
            Error::new(ErrorKind::Schema, text)
        })
    }

    fn of_row(row: &Value) -> Option<Self> {
        let role = match row["role"].as_str()? {
            "home" => Role::Home(row["since"].as_i64().and_then(|ticks| from_ticks(ticks, TICK))),
            "successor" => Role::Successor,
            "witness" => Role::Witness,
            _ => return None,
        };
        let term = Term {
            number: row["term"].as_u64()?,
            id: row["id"].as_str()?.into(),
        };
        Some(Self { term, role })
    }
}
