//! Counts pending messages by subject.

use std::time::SystemTime;

use super::PendingFilter;
use super::tally::Summary;
use crate::error::Result;
use crate::inbox::Inbox;
use crate::store::Pending;
use crate::store::types::PendingMessage;

/// The pending messages with one subject, such as the jobs of one type.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct SubjectCount {
    /// The subject, which is empty for messages without one. To select these messages, pass it through
    /// [`exact_subject`](crate::input::exact_subject).
    pub subject: String,
    /// The number of messages.
    pub count: u64,
    /// How many of the messages are [scheduled](PendingMessage::is_scheduled) for later.
    pub scheduled: u64,
    /// When the oldest of the messages was [saved in the store](PendingMessage::created_at).
    pub oldest: SystemTime,
}

/// The result of [`Inbox::group_subjects`].
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct SubjectGroups {
    /// The subjects, most common first.
    pub groups: Vec<SubjectCount>,
    /// The number of matching messages with other subjects.
    pub left_out: u64,
}

/// # For operators: messages by subject
impl<S: Pending> Inbox<S> {
    /// Counts the messages that match `filter` by subject, and returns the `limit` most common subjects.
    ///
    /// As in [`group_errors`](Self::group_errors), the counts are exact, but a subject with less than 1/5,000 of the
    /// messages may be omitted even though a rarer subject is returned.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Scan::next`](crate::Scan::next).
    pub async fn group_subjects(&self, filter: &PendingFilter, limit: usize) -> Result<SubjectGroups> {
        let (groups, left_out) = self.most_common(filter, limit).await?;
        Ok(SubjectGroups { groups, left_out })
    }
}

impl Summary for SubjectCount {
    fn key(pending: &PendingMessage) -> String {
        pending.message.subject.clone()
    }

    fn new(subject: &str, first: &PendingMessage) -> Self {
        Self {
            subject: subject.into(),
            count: 0,
            scheduled: 0,
            oldest: first.created_at,
        }
    }

    fn add(&mut self, pending: &PendingMessage) {
        self.count += 1;
        self.scheduled += u64::from(pending.is_scheduled());
        self.oldest = self.oldest.min(pending.created_at);
    }
}
