//! Groups and counts failed messages by the cause of their error.

use std::collections::HashMap;
use std::time::SystemTime;

use super::{PendingFilter, Snapshot};
use crate::error::Result;
use crate::error::markers::POISON;
use crate::inbox::Inbox;
use crate::input::short;
use crate::store::Pending;
use crate::store::types::PendingMessage;

/// How many distinct error patterns to track in memory, unless the caller's `limit` is higher.
const MAX_PATTERNS: usize = 5_000;

/// A group of dead letters or other pending messages with similar errors.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ErrorCount {
    /// The [pattern](PendingMessage::error_pattern) that the messages' errors share.
    pub pattern: String,
    /// The first line of one message's error, truncated to 300 characters.
    pub example: String,
    /// The number of messages in the group.
    pub count: u64,
    /// When the oldest of these messages was [saved in the store](PendingMessage::created_at), which is usually when it
    /// first failed.
    pub oldest: SystemTime,
    /// A short checksum of the messages that were counted. If an operator then retries or discards them, pass it to
    /// [`Selection::as_shown`](crate::Selection::as_shown), so that only the messages that the operator saw are
    /// changed.
    pub snapshot: Snapshot,
}

impl ErrorCount {
    /// Returns whether these messages failed with a poison error, meaning that they can never be processed. See
    /// [`PendingMessage::is_poison`].
    pub fn is_poison(&self) -> bool {
        self.pattern.contains(POISON) || self.example.contains(POISON)
    }
}

/// The result of [`Inbox::group_errors`].
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct ErrorGroups {
    /// The error groups, largest first.
    pub groups: Vec<ErrorCount>,
    /// The number of matching messages that are in none of the returned groups.
    pub left_out: u64,
}

/// # For operators: messages by error
impl<S: Pending> Inbox<S> {
    /// Counts the messages that match `filter` by error pattern, and returns the `limit` most common patterns.
    ///
    /// The returned counts are always exact, but the choice of patterns can be approximate. To keep memory use
    /// independent of the number of messages, we drop rare patterns if there are more than 5,000. A pattern with less
    /// than 1/5,000 of the messages may then be omitted, even though a rarer pattern is returned.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Scan::next`](crate::Scan::next).
    pub async fn group_errors(&self, filter: &PendingFilter, limit: usize) -> Result<ErrorGroups> {
        let mut scan = self.scan(filter);
        let mut tally = Tally::default();
        let mut is_exact = true;
        while let Some(pending) = scan.next().await? {
            if tally.groups.len() > limit.max(MAX_PATTERNS) {
                tally.drop_rare();
                is_exact = false;
            }
            tally.add(pending.error_pattern(), &pending);
        }
        if !is_exact {
            tally = self.count_again(filter, &tally.groups).await?;
        }
        let mut groups: Vec<ErrorCount> = tally.groups.into_values().collect();
        groups.sort_by(|a, b| b.count.cmp(&a.count).then_with(|| a.pattern.cmp(&b.pattern)));
        groups.truncate(limit);
        let left_out = tally.total - groups.iter().map(|group| group.count).sum::<u64>();
        Ok(ErrorGroups { groups, left_out })
    }

    async fn count_again(&self, filter: &PendingFilter, frequent: &HashMap<String, ErrorCount>) -> Result<Tally> {
        let mut scan = self.scan(filter);
        let mut tally = Tally::default();
        while let Some(pending) = scan.next().await? {
            match pending.error_pattern() {
                pattern if frequent.contains_key(&pattern) => tally.add(pattern, &pending),
                _ => tally.total += 1,
            }
        }
        Ok(tally)
    }
}

#[derive(Default)]
struct Tally {
    groups: HashMap<String, ErrorCount>,
    total: u64,
}

impl Tally {
    fn add(&mut self, pattern: String, pending: &PendingMessage) {
        let group = self.groups.entry(pattern).or_insert_with_key(|pattern| ErrorCount {
            pattern: pattern.clone(),
            example: short(pending.error_line()),
            count: 0,
            oldest: pending.created_at,
            snapshot: Snapshot::default(),
        });
        group.count += 1;
        group.oldest = group.oldest.min(pending.created_at);
        group.snapshot = group.snapshot.merge(Snapshot::of(pending));
        self.total += 1;
    }

    /// Frees memory by forgetting rare errors: decrements every count, and drops the errors that reach zero. This is
    /// the Misra-Gries heavy hitters algorithm. The remaining counts are too low afterward, so the caller must recount
    /// them.
    fn drop_rare(&mut self) {
        self.groups.retain(|_, group| {
            group.count -= 1;
            group.count > 0
        });
    }
}
