//! Finds and locks due messages that are at the head of their ordering key's queue, and the messages right after them.
//!
//! The search pages through due messages, the *candidates*, and checks whether each is first in its key's queue. It
//! collects the candidates that are stuck behind another waiting message, and the caller [marks](super::ordering) those
//! with `is_behind`. Later searches skip marked messages, so a long queue is read only once.

use std::collections::{HashMap, HashSet};

use inbox_core::uuid::Uuid;
use inbox_core::{Result, Take};

use super::bounds::Bounds;
use super::key_conflicts::BusyKeys;
use super::ordering::{ByKey, Queues};
use super::row::Entry;
use super::sql::queue::{Cursor, IfLocked, Source};

const MAX_PAGE: usize = 1_000;

/// The factor by which each page is larger than the one before it.
const GROWTH: usize = 10;

/// A search stops after finding this many messages that are stuck behind another one with the same ordering key. The
/// caller then flags them with `is_behind`, so that later searches skip them, and commits. A timeout in the middle of a
/// long queue therefore does not lose all progress.
const MAX_MARKS: usize = 1_000;

/// The progress of a search, with one cursor per source.
pub(super) struct Search<'t> {
    sources: Vec<(Source<'t>, Cursor)>,
}

/// What a search has found in one transaction.
#[derive(Default)]
pub(super) struct SearchResult {
    /// The messages that the search has locked for dequeuing. The heads of each source come first, in the order in which
    /// they became due, and then the messages that follow them in their queues.
    pub(super) chosen: Vec<Entry>,
    /// Waiting messages that are stuck behind another waiting message with the same ordering key. They still need the
    /// `is_behind` flag, which makes later searches skip them.
    pub(super) followers: Vec<Entry>,
    /// For each ordering key, the lowest `position` (insertion order) of any waiting message read so far.
    first_waiting: HashMap<Vec<u8>, i64>,
}

impl<'t> Search<'t> {
    pub(super) fn within(sources: &[Source<'t>], bounds: Option<&Bounds>) -> Self {
        let start = |source: &Source<'t>| (*source, Bounds::start(bounds, *source));
        Self {
            sources: sources.iter().map(start).collect(),
        }
    }

    /// Continues the search from the saved cursors.
    ///
    /// - `due`: the first due message of each source, which the caller has already read. We search only the sources that
    ///   have one.
    /// - `busy`: the ordering keys to skip, because other consumers are using them.
    pub(super) async fn run(
        &mut self,
        queues: &mut Queues<'_>,
        take: &Take,
        due: &[Entry],
        busy: &BusyKeys,
    ) -> Result<SearchResult> {
        let mut found = SearchResult::default();
        for (source, after) in &mut self.sources {
            if !due.iter().any(|entry| source.has(entry)) {
                continue;
            }
            let start = found.chosen.len();
            let limit = start.saturating_add(source.quota).min(take.limit as usize);
            let mut heads = ByKey::new();
            let mut page = MAX_PAGE.min(limit - start);
            while found.chosen.len() < limit && !found.has_many_followers() {
                let read = queues.sql.due(queues.group, *source, *after, page);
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
            extend_queues(queues, &mut found.chosen, start, limit, take.per_key as usize).await?;
        }
        Ok(found)
    }
}

impl SearchResult {
    /// Returns whether the search must stop, so that the caller can flag the messages in `followers` and commit.
    pub(super) const fn has_many_followers(&self) -> bool {
        self.followers.len() >= MAX_MARKS
    }

    /// Locks candidates that are at the head of their queues, until `self.chosen` has `limit` messages.
    async fn add_heads(
        &mut self,
        queues: &mut Queues<'_>,
        candidates: &[Entry],
        heads: &ByKey,
        limit: usize,
    ) -> Result<()> {
        // Never pick two messages with the same ordering key. Both could look first in line if the earlier message was
        // committed between two of our reads.
        let chosen: HashSet<&[u8]> = self.chosen.iter().filter_map(Entry::key).collect();
        let is_next = |entry: &&Entry| {
            entry
                .key()
                .is_none_or(|key| heads.get(key).is_some_and(|head| head.id == entry.id) && !chosen.contains(key))
        };
        let wanted: Vec<&Entry> = candidates.iter().filter(is_next).collect();
        let mut remaining = wanted.as_slice();
        while !remaining.is_empty() && self.chosen.len() < limit {
            let (next, rest) = remaining.split_at(remaining.len().min(limit - self.chosen.len()));
            let locked = queues.lock(next, IfLocked::Skip).await?;
            self.chosen.extend(locked.into_iter().filter(Entry::is_due));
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

/// Fills `chosen` up to `limit`, by locking the messages that directly follow the heads from `start` on in their queues.
/// The ordering keys share the remaining space equally. Space that a key does not use goes to the others in the next
/// iteration.
async fn extend_queues(
    queues: &mut Queues<'_>,
    chosen: &mut Vec<Entry>,
    start: usize,
    limit: usize,
    per_key: usize,
) -> Result<()> {
    // For each ordering key that may have more messages, `ends` holds the last message chosen so far. `length` is how
    // many messages each of those keys has in the batch.
    let mut ends: Vec<Entry> = chosen[start..]
        .iter()
        .filter(|head| head.key().is_some())
        .cloned()
        .collect();
    let mut length = 1;
    while !ends.is_empty() && length < per_key && chosen.len() < limit {
        let remaining = limit - chosen.len();
        let share = remaining.div_ceil(ends.len()).min(per_key - length);
        let read = |end: &Entry| Some(queues.sql.of_key(queues.group, end.key()?, end.cursor.position, share));
        let next = Entry::select(queues.tx, ends.iter().filter_map(read).collect()).await?;
        let runs: Vec<&[Entry]> = next.chunk_by(|previous, next| previous.key() == next.key()).collect();
        let end_of: HashMap<_, _> = ends.iter().map(|end| (end.key(), end)).collect();
        let can_follow = |entry: &&Entry| {
            let end = end_of.get(&entry.key());
            entry.is_due() && end.is_some_and(|end| end.state == entry.state && end.lane == entry.lane)
        };
        let mut wanted = Vec::new();
        for run in &runs {
            wanted.extend(run.iter().take_while(can_follow));
        }
        wanted.truncate(remaining);
        let locked = queues.lock(&wanted, IfLocked::Skip).await?;
        let mut locked: HashMap<Uuid, Entry> = locked.into_iter().map(|entry| (entry.id, entry)).collect();
        ends.clear();
        for run in runs {
            let before = chosen.len();
            chosen.extend(
                run.iter()
                    .map_while(|entry| locked.remove(&entry.id).filter(Entry::is_due)),
            );
            ends.extend(chosen[before..].get(share - 1).cloned());
        }
        length += share;
    }
    Ok(())
}
