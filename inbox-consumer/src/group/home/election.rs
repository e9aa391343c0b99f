//! The election of the home shard, which stores a group's schedules and rate limits. [`next_change`] computes the
//! writes that make all shards agree on it. Does no I/O.

use std::time::SystemTime;

use inbox_core::for_consumers::state::{HomeRole, HomeRow, Term};

/// The shard that stores the group's schedules and rate limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct HomeShard {
    pub(crate) shard_index: usize,
    /// When this shard took over as home. The previous home may have enqueued scheduled runs up to this time.
    pub(crate) since: Option<SystemTime>,
}

pub(super) enum Change {
    /// All shards agree on this home.
    Settled(HomeShard),
    /// Write each row to the shard with that index, then read all rows again.
    Write(Vec<(usize, HomeRow)>),
    /// The current home is not among this process's shards. Write this row to the shard with that index to start a new
    /// term.
    TakeOver(usize, HomeRow),
}

/// Computes the next election step from each shard's home row. If no shard has a row yet, the `preferred` shard becomes
/// the home.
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
        // All our shards in this term are witnesses (they only point to the home). Promote one of them: processes that
        // still use the old home also list a witness, so they can see the new term.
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

/// Returns the shard that is the home in the newest term found in `rows`, or `None` if none of these shards has that
/// role.
pub(super) fn newest_home(rows: &[Option<HomeRow>]) -> Option<HomeShard> {
    let term = rows.iter().flatten().map(|row| &row.term).max()?;
    let home = |(shard_index, row): (usize, &Option<HomeRow>)| match row.as_ref()?.role_in(term)? {
        HomeRole::Home(since) => Some(HomeShard { shard_index, since }),
        HomeRole::Successor | HomeRole::Witness => None,
    };
    rows.iter().enumerate().find_map(home)
}
