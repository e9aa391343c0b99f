//! Finds and locks due messages that are at the head of their ordering key's queue.
//!
//! The search pages through due messages, the *candidates*, and checks whether each is first in its key's queue. It
//! collects the candidates that are stuck behind another waiting message, and the caller [marks](super::ordering) those
//! with `is_behind`. Later searches skip marked messages, so a long queue is read only once.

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

/// A search stops after finding this many messages that are stuck behind another one with the same ordering key. The
/// caller then flags them with `is_behind`, so that later searches skip them, and commits. A timeout in the middle of a
/// long queue therefore does not lose all progress.
const MAX_MARKS: usize = 1_000;

/// The progress of a search, with one cursor for running messages whose lease has expired and one for waiting messages.
pub(super) struct Search {
    after: [Cursor; 2],
}

/// What a search has found in one transaction.
#[derive(Default)]
pub(super) struct SearchResult {
    /// The messages that the search has locked for dequeuing, in the order in which they became due. Each is first in
    /// line for its ordering key, or has no key.
    pub(super) heads: Vec<Entry>,
    /// Waiting messages that are stuck behind another waiting message with the same ordering key. They still need the
    /// `is_behind` flag, which makes later searches skip them.
    pub(super) followers: Vec<Entry>,
    /// For each ordering key, the lowest `position` (insertion order) of any waiting message read so far.
    first_waiting: HashMap<Vec<u8>, i64>,
}

impl Search {
    pub(super) fn within(bounds: Option<Bounds>) -> Self {
        Self {
            after: Cursor::at(bounds),
        }
    }

    /// Continues the search from the saved cursors.
    ///
    /// - `due`: the first due message of each kind, which the caller has already read. We search a state (running or
    ///   waiting) only if `due` shows that there is something to dequeue in it.
    /// - `busy`: the ordering keys to skip, because other consumers are using them.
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
                // Skip the ordering keys that another consumer is using, because checking a key costs one statement.
                // Repeating those checks could keep a slow server so busy that the other consumer makes no progress.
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
    /// Returns whether the search must stop, so that the caller can flag the messages in `followers` and commit.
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
        // Never pick two messages with the same ordering key. Both could look first in line if the earlier message was
        // committed between two of our reads.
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
