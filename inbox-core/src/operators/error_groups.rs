//! Groups and counts failed messages by the cause of their error.

use std::time::SystemTime;

use super::tally::Summary;
use super::{PendingFilter, Snapshot};
use crate::error::Result;
use crate::inbox::Inbox;
use crate::input::short;
use crate::store::Pending;
use crate::store::types::PendingMessage;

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
    is_poison: bool,
}

impl ErrorCount {
    /// Returns whether all these messages failed with a poison error, meaning that they can never be processed. See
    /// [`PendingMessage::is_poison`].
    pub const fn is_poison(&self) -> bool {
        self.is_poison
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
        let (groups, left_out) = self.most_common(filter, limit).await?;
        Ok(ErrorGroups { groups, left_out })
    }
}

impl Summary for ErrorCount {
    fn key(pending: &PendingMessage) -> String {
        pending.error_pattern()
    }

    fn new(pattern: &str, first: &PendingMessage) -> Self {
        Self {
            pattern: pattern.into(),
            example: short(first.error_line()),
            count: 0,
            oldest: first.created_at,
            snapshot: Snapshot::default(),
            is_poison: true,
        }
    }

    fn add(&mut self, pending: &PendingMessage) {
        self.count += 1;
        self.is_poison &= pending.is_poison();
        self.oldest = self.oldest.min(pending.created_at);
        self.snapshot = self.snapshot.merge(Snapshot::of(pending));
    }
}
