//! Finds and locks due messages that are at the head of their ordering key's queue.
//!
//! The search pages through *candidates*: due messages that are not [marked](super::ordering) with `is_behind`. It
//! checks each candidate against its key's queue, and collects those that should be marked. Later searches skip marked
//! messages, so a backlog is read only once.

use std::collections::{HashMap, HashSet};

use inbox_core::{PendingState, Result, Take};

use super::bounds::Bounds;
use super::key_conflicts::BusyKeys;
use super::ordering::{ByKey, Queues};
use super::row::Entry;
use super::sql::queue::{Cursor, IfLocked};

const MAX_PAGE: usize = 1_000;

/// The factor by which each page is larger than the one before it.
const GROWTH: usize = 10;

/// The number of messages to mark with `is_behind` after which the search stops and commits. This preserves progress on
/// a large backlog if the caller times out.
const MAX_MARKS: usize = 1_000;

/// The progress of a search, with one cursor for running messages whose lease has expired and one for waiting messages.
pub(super) struct Search {
    after: [Cursor; 2],
}

/// What a search has found in one transaction.
#[derive(Default)]
pub(super) struct SearchResult {
    /// Locked messages that are next in their queues, in the order in which they became due.
    pub(super) heads: Vec<Entry>,
    /// Waiting messages that follow another waiting message with the same ordering key, but are not yet marked with
    /// `is_behind`.
    pub(super) followers: Vec<Entry>,
    /// For each ordering key, the lowest position of any waiting message read so far.
    first_waiting: HashMap<Vec<u8>, i64>,
}

impl Search {
    pub(super) fn within(bounds: Option<Bounds>) -> Self {
        Self {
            after: Cursor::at(bounds),
        }
    }

    /// Continues the search from the saved cursors. Skips a state if `due` has no unmarked message in that state.
    pub(super) async fn run(
        &mut self,
        queues: &mut Queues<'_>,
        take: Take,
        due: &[Entry],
        busy: &BusyKeys,
    ) -> Result<SearchResult> {
        let mut found = SearchResult::default();
        for (state, after) in [PendingState::Running, PendingState::Waiting]
            .into_iter()
            .zip(&mut self.after)
        {
            if !due.iter().any(|entry| entry.state == state && !entry.is_behind) {
                continue;
            }
            let is_isolated = state == PendingState::Running && take.isolates_interrupted;
            let limit = if is_isolated { take.limit.min(1) } else { take.limit } as usize;
            let mut heads = ByKey::new();
            let mut page = MAX_PAGE.min(limit);
            while found.heads.len() < limit && !found.has_many_followers() {
                let read = queues.sql.due(queues.group, state, *after, page);
                let mut candidates = Entry::select(queues.tx, vec![read]).await?;
                *after = candidates.last().map_or(*after, |last| last.cursor);
                let is_last_page = candidates.len() < page;
                // Skip keys that another consumer holds, because reading a key's queue costs a statement. On a slow
                // server, consumers that keep rereading busy keys would starve the consumer that holds them.
                candidates.retain(|entry| entry.key().is_none_or(|key| !busy.contains(key)));
                let mut keys: Vec<&[u8]> = candidates.iter().filter_map(Entry::key).collect();
                keys.retain(|key| !heads.contains_key(*key));
                heads.extend(queues.heads(&keys).await?);
                found.add_heads(queues, &candidates, &heads, limit).await?;
                found.add_followers(&candidates, &heads);
                if is_last_page {
                    break;
                }
                page = MAX_PAGE.min(page * GROWTH);
            }
            if is_isolated && !found.heads.is_empty() {
                break;
            }
        }
        Ok(found)
    }
}

impl SearchResult {
    /// Returns whether the search has collected so many followers that it must stop and mark them with `is_behind`.
    pub(super) const fn has_many_followers(&self) -> bool {
        self.followers.len() >= MAX_MARKS
    }

    /// Locks candidates that are at the head of their queues, until `self.heads` has `limit` messages.
    async fn add_heads(
        &mut self,
        queues: &mut Queues<'_>,
        candidates: &[Entry],
        heads: &ByKey,
        limit: usize,
    ) -> Result<()> {
        // Never pick two messages with one key. A late commit can change the head of a queue between two reads.
        let chosen: HashSet<&[u8]> = self.heads.iter().filter_map(Entry::key).collect();
        let is_next = |entry: &&Entry| {
            entry
                .key()
                .is_none_or(|key| heads.get(key).is_some_and(|head| head.id == entry.id) && !chosen.contains(key))
        };
        let wanted: Vec<&Entry> = candidates.iter().filter(is_next).collect();
        let mut remaining = wanted.as_slice();
        while !remaining.is_empty() && self.heads.len() < limit {
            let (next, rest) = remaining.split_at(remaining.len().min(limit - self.heads.len()));
            let locked = queues.lock(next, IfLocked::Skip).await?;
            self.heads.extend(locked.into_iter().filter(Entry::is_due));
            remaining = rest;
        }
        Ok(())
    }

    fn add_followers(&mut self, candidates: &[Entry], heads: &ByKey) {
        for entry in heads.values().chain(candidates).filter(|entry| entry.is_waiting()) {
            if let Some(key) = entry.key() {
                let first = self.first_waiting.entry(key.to_vec()).or_insert(i64::MAX);
                *first = entry.cursor.position.min(*first);
            }
        }
        let follows = |entry: &&Entry| {
            let first = entry.key().and_then(|key| self.first_waiting.get(key));
            entry.is_waiting() && first.is_some_and(|first| *first < entry.cursor.position)
        };
        self.followers.extend(candidates.iter().filter(follows).cloned());
    }
}
