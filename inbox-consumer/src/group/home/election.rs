//! Elects the [home shard](super).
//!
//! Each election is a numbered *term*, as in Raft. Every shard stores a row with the newest term that it knows, and its
//! own role in that term. [`next_change`] computes the writes that make all rows agree. This module does no I/O.

use std::time::SystemTime;

use inbox_core::for_consumers::state::{HomeRole, HomeRow, Term};

/// The elected [home shard](super).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct HomeShard {
    pub(crate) shard_index: usize,
    /// When this shard replaced the previous home shard, or `None` if it is the group's first. Scheduled runs that were
    /// due up to this time may already be enqueued in the previous home.
    pub(crate) since: Option<SystemTime>,
}

pub(super) enum Change {
    /// All shards agree on this home.
    Settled(HomeShard),
    /// The election is not finished. Write each row to the shard whose index it is paired with, then read all rows
    /// again.
    Write(Vec<(usize, HomeRow)>),
    /// The elected home shard is not in this process's shard list. Start a new election by writing this row to the
    /// shard with this index.
    TakeOver(usize, HomeRow),
}

/// Decides what to do next in the election of the home shard. `rows` has each shard's stored view of the election. If
/// no shard has a row yet, the shard at index `preferred` wins.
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
        // None of our shards is the home. Those in `informed` are only witnesses: they record that some other shard
        // won. Start a new election, and nominate a witness. Processes that still use the old home also read a
        // witness's row, so they will notice the change.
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

/// Returns the shard that won the newest term in `rows`. Returns `None` if that term's election is unfinished, or if
/// its winner is not one of these shards.
pub(super) fn newest_home(rows: &[Option<HomeRow>]) -> Option<HomeShard> {
    let term = rows.iter().flatten().map(|row| &row.term).max()?;
    let home = |(shard_index, row): (usize, &Option<HomeRow>)| match row.as_ref()?.role_in(term)? {
        HomeRole::Home(since) => Some(HomeShard { shard_index, since }),
        HomeRole::Successor | HomeRole::Witness => None,
    };
    rows.iter().enumerate().find_map(home)
}
