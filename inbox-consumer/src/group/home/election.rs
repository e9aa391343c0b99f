//! [`next_change`]: makes the rows of all shards name the same home. It does no I/O.

use std::time::SystemTime;

use inbox_core::for_consumers::state::{HomeRole, HomeRow, Term};

/// The home of a consumer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct HomeShard {
    pub(crate) shard_index: usize,
    /// A former home may have enqueued the runs up to this time.
    pub(crate) since: Option<SystemTime>,
}

pub(super) enum Change {
    /// All shards name this home.
    Settled(HomeShard),
    /// Write these rows, and look again.
    Write(Vec<(usize, HomeRow)>),
    /// No shard of this process is the home, so the one at this position gets this row.
    TakeOver(usize, HomeRow),
}

/// Decides by the rows of all shards. If none has any, the `preferred` one becomes the home.
pub(super) fn next_change(rows: &[Option<HomeRow>], preferred: usize, now: SystemTime) -> Change {
    let Some(term) = rows.iter().flatten().map(|row| &row.term).max() else {
        return Change::Write(vec![(preferred, Term::new(1).row(HomeRole::Home(None)))]);
    };
    let role_at = |shard_index: usize| rows[shard_index].as_ref().and_then(|row| row.role_in(term));
    let (informed, uninformed): (Vec<usize>, Vec<usize>) =
        (0..rows.len()).partition(|shard_index| role_at(*shard_index).is_some());
    let Some(home) = informed
        .iter()
        .find(|shard_index| role_at(**shard_index) != Some(HomeRole::Witness))
    else {
        // The processes that still use the former home list a witness too, so they can follow.
        return Change::TakeOver(informed[0], Term::new(term.number + 1).row(HomeRole::Successor));
    };
    if !uninformed.is_empty() {
        let witness = |shard_index| (shard_index, term.row(HomeRole::Witness));
        return Change::Write(uninformed.into_iter().map(witness).collect());
    }
    match role_at(*home) {
        Some(HomeRole::Home(since)) => Change::Settled(HomeShard {
            shard_index: *home,
            since,
        }),
        _ => Change::Write(vec![(*home, term.row(HomeRole::Home(Some(now))))]),
    }
}

/// Returns the home that the newest of some rows name, if it is among them.
pub(super) fn newest_home(rows: &[Option<HomeRow>]) -> Option<HomeShard> {
    let term = rows.iter().flatten().map(|row| &row.term).max()?;
    let home = |(shard_index, row): (usize, &Option<HomeRow>)| match row.as_ref()?.role_in(term)? {
        HomeRole::Home(since) => Some(HomeShard { shard_index, since }),
        HomeRole::Successor | HomeRole::Witness => None,
    };
    rows.iter().enumerate().find_map(home)
}
