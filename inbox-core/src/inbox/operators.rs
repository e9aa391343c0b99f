//! Methods of [`Inbox`] for operators: statistics of all groups, and the messages that failed for the same reason.

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::time::SystemTime;

use crate::error::POISON;
use crate::{
    ConsumerGroup, Inbox, MessageId, Pending, PendingCounts, PendingMessage, PendingState, RecordCounts, Result, Upkeep,
};

/// The number of pending messages to read at once.
const PAGE: u32 = 1_000;

/// The numbers of records and pending messages of a group.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupStats {
    /// The consumer group.
    pub group: ConsumerGroup,
    /// The records.
    pub records: RecordCounts,
    /// The pending messages.
    pub pending: PendingCounts,
}

impl GroupStats {
    /// Returns the number of processed messages.
    pub const fn done(&self) -> u64 {
        // These messages have a record, although they are not processed.
        let pending = &self.pending;
        let others = pending.waiting + pending.running + pending.dead + pending.discarded;
        self.records.total.saturating_sub(others)
    }
}

/// Dead letters with similar errors.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ErrorCount {
    /// The [pattern](PendingMessage::error_pattern) of their errors.
    pub pattern: String,
    /// The number of dead letters.
    pub count: u64,
    /// When the first of these messages failed for the first time.
    pub oldest: SystemTime,
}

impl ErrorCount {
    /// Returns whether these messages can never be processed. See [`PendingMessage::is_poison`].
    pub fn is_poison(&self) -> bool {
        self.pattern.contains(POISON)
    }
}

/// What has happened to messages since an operator [retried](Inbox::retry) them. Its [`Display`](fmt::Display) form is
/// text such as `3 processed, 1 failed again: HTTP 503`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct RetryOutcome {
    /// Messages that were processed.
    pub processed: u64,
    /// Messages that consumers are processing.
    pub running: u64,
    /// Messages that no consumer has taken yet.
    pub waiting: u64,
    /// Messages that failed again.
    pub failed: u64,
    /// Messages that an operator has discarded since then.
    pub discarded: u64,
    /// The first line of one of the new errors. Empty if no message failed again.
    pub error: String,
}

impl RetryOutcome {
    /// Returns whether the outcome of some messages is not known yet.
    pub const fn is_open(&self) -> bool {
        self.running + self.waiting > 0
    }
}

impl fmt::Display for RetryOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counts = [
            (self.processed, "processed"),
            (self.running, "running"),
            (self.waiting, "still waiting"),
            (self.discarded, "discarded"),
            (self.failed, "failed again"),
        ];
        let counts = counts.iter().filter(|(count, _)| *count > 0);
        let counts: Vec<String> = counts.map(|(count, what)| format!("{count} {what}")).collect();
        f.write_str(&counts.join(", "))?;
        if self.error.is_empty() {
            return Ok(());
        }
        write!(f, ": {}", self.error)
    }
}

impl<S: Upkeep + Pending> Inbox<S> {
    /// Counts the records and pending messages of **every group** in the store. The groups are in alphabetical order.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Upkeep::groups`], [`Upkeep::count_records`] and [`Pending::count_pending`].
    pub async fn stats(&self) -> Result<Vec<GroupStats>> {
        let mut stats = Vec::new();
        for group in self.store.groups().await? {
            stats.push(GroupStats {
                records: self.store.count_records(&group).await?,
                pending: self.store.count_pending(&group).await?,
                group,
            });
        }
        Ok(stats)
    }
}

/// Methods for operators, to inspect and retry pending messages of the inbox's group.
impl<S: Pending> Inbox<S> {
    /// Returns a page of pending messages, oldest first, without headers and payloads.
    ///
    /// If `state` is given, such as [`PendingState::Dead`], returns only messages in that state. `after` is the last
    /// message of the previous page.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Pending::list_pending`].
    pub async fn list_pending(
        &self,
        state: impl Into<Option<PendingState>> + Send,
        after: Option<&PendingMessage>,
        limit: u32,
    ) -> Result<Vec<PendingMessage>> {
        self.store.list_pending(self.group(), state.into(), after, limit).await
    }

    /// Returns a pending message with its headers and payload.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Pending::find_pending`].
    pub async fn find_pending(&self, id: MessageId) -> Result<Option<PendingMessage>> {
        self.store.find_pending(&self.key(id)).await
    }

    /// Counts the pending messages.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Pending::count_pending`].
    pub async fn count_pending(&self) -> Result<PendingCounts> {
        self.store.count_pending(self.group()).await
    }

    /// Retries a dead letter, a waiting message or a [discarded](Self::discard) one now. A consumer of the group
    /// processes it, and its attempts start again at 1. Returns `false` if there is no such message.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Pending::retry`].
    pub async fn retry(&self, id: MessageId) -> Result<bool> {
        self.store.retry(&self.key(id)).await
    }

    /// Gives up a dead letter or a waiting message. Consumers no longer process it, and redeliveries are duplicates.
    /// Returns `false` if there is no such message.
    ///
    /// To undo this, [retry](Self::retry) the message. This is possible until a [purge](Self::purge) deletes the
    /// message, which is when it was discarded longer ago than the purge keeps records.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Pending::discard`].
    pub async fn discard(&self, id: MessageId) -> Result<bool> {
        self.store.discard(&self.key(id)).await
    }
}

/// Methods for operators, to find messages that failed for the same reason, and to see what a retry has achieved.
impl<S: Pending> Inbox<S> {
    /// Groups the dead letters by error, the most frequent error first.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Pending::list_pending`].
    pub async fn count_errors(&self) -> Result<Vec<ErrorCount>> {
        // For each pattern, the number of messages and the time of the oldest.
        let mut errors: HashMap<String, (u64, SystemTime)> = HashMap::new();
        let count = |message: &PendingMessage| {
            let error = errors.entry(message.error_pattern());
            error.or_insert((0, message.created_at)).0 += 1;
        };
        self.for_each_pending(Some(PendingState::Dead), count).await?;
        let errors = errors.into_iter();
        let mut errors: Vec<ErrorCount> = errors
            .map(|(pattern, (count, oldest))| ErrorCount { pattern, count, oldest })
            .collect();
        errors.sort_by(|a, b| b.count.cmp(&a.count).then_with(|| a.pattern.cmp(&b.pattern)));
        Ok(errors)
    }

    /// Returns the ids of all messages in this state for which `select` returns `true`, oldest first. `select` gets the
    /// messages without headers and payloads.
    ///
    /// ```
    /// # use inbox_core::{Inbox, MemoryInbox, PendingState};
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> inbox_core::Result<()> {
    /// # let inbox = Inbox::new(MemoryInbox::new(), "billing")?;
    /// let timeouts = inbox.select_pending(PendingState::Dead, |message| message.error.contains("timeout")).await?;
    /// for id in timeouts {
    ///     inbox.retry(id).await?;
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Pending::list_pending`].
    pub async fn select_pending(
        &self,
        state: PendingState,
        select: impl Fn(&PendingMessage) -> bool,
    ) -> Result<Vec<MessageId>> {
        let mut selected = Vec::new();
        let push = |message: &PendingMessage| {
            if select(message) {
                selected.push(message.message.id);
            }
        };
        self.for_each_pending(Some(state), push).await?;
        Ok(selected)
    }

    /// Returns what has happened to these messages since they were [retried](Self::retry).
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Pending::find_pending`] and [`Pending::list_pending`].
    pub async fn retry_outcome(&self, ids: &[MessageId]) -> Result<RetryOutcome> {
        let mut outcome = RetryOutcome::default();
        for message in self.still_pending(ids).await? {
            match message.state {
                // A retry resets the attempts.
                PendingState::Waiting if message.message.attempt == 0 => outcome.waiting += 1,
                PendingState::Running | PendingState::Leased => outcome.running += 1,
                PendingState::Discarded => outcome.discarded += 1,
                PendingState::Waiting | PendingState::Dead => {
                    outcome.failed += 1;
                    message
                        .error
                        .lines()
                        .next()
                        .unwrap_or_default()
                        .clone_into(&mut outcome.error);
                }
            }
        }
        let left = outcome.running + outcome.waiting + outcome.discarded + outcome.failed;
        outcome.processed = (ids.len() as u64).saturating_sub(left);
        Ok(outcome)
    }

    /// Returns those of the messages that still need work.
    async fn still_pending(&self, ids: &[MessageId]) -> Result<Vec<PendingMessage>> {
        let mut pending = Vec::new();
        if ids.len() <= 100 {
            for id in ids {
                pending.extend(self.find_pending(*id).await?);
            }
            return Ok(pending);
        }
        let ids: HashSet<&MessageId> = ids.iter().collect();
        let push = |message: &PendingMessage| {
            if ids.contains(&message.message.id) {
                pending.push(message.clone());
            }
        };
        self.for_each_pending(None, push).await?;
        Ok(pending)
    }

    /// Calls `visit` for each pending message, or for those in this state, oldest first.
    async fn for_each_pending(
        &self,
        state: Option<PendingState>,
        mut visit: impl FnMut(&PendingMessage),
    ) -> Result<()> {
        let mut last = None;
        loop {
            let page = self.list_pending(state, last.as_ref(), PAGE).await?;
            page.iter().for_each(&mut visit);
            last = page.into_iter().next_back();
            if last.is_none() {
                return Ok(());
            }
        }
    }
}

impl PendingMessage {
    /// Returns the first line of the error, with `*` instead of each longer word that contains a digit, such as an id.
    /// Similar errors have the same pattern. Long patterns are cut after about 300 bytes.
    pub fn error_pattern(&self) -> String {
        const LONGEST: usize = 300;
        let in_word = |c: char| c.is_alphanumeric() || c == '-';
        let line = self.error.lines().next().unwrap_or_default();
        let mut pattern = String::new();
        for part in line.split_inclusive(|c| !in_word(c)) {
            if pattern.len() > LONGEST {
                pattern.push('…');
                break;
            }
            let word = part.trim_end_matches(|c| !in_word(c));
            // Shorter words are probably not ids, but numbers such as the status 503.
            let is_id = word.len() > 3 && word.contains(|c: char| c.is_ascii_digit()) || word.len() > LONGEST;
            pattern.push_str(if is_id { "*" } else { word });
            pattern.push_str(&part[word.len()..]);
        }
        pattern
    }

    /// Returns whether the last attempt failed with [`Error::poison`](crate::Error::poison), so that a retry only helps
    /// after a change of the handler.
    pub fn is_poison(&self) -> bool {
        self.error.contains(POISON)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Message;

    #[test]
    fn similar_errors_have_the_same_pattern() {
        let pattern = |error: &str| {
            let id = MessageId::new("order-17").unwrap();
            let group = "billing".try_into().unwrap();
            let mut message = PendingMessage::new(group, Message::new(id, ""), PendingState::Dead);
            message.error = error.into();
            message.error_pattern()
        };
        let error = "customer c-17 of order e519b160-7c2d-400e-b105-586b05b70328 (v2) not found: HTTP 404\ndetails";
        assert_eq!(pattern(error), "customer * of order * (v2) not found: HTTP 404");
        assert_eq!(pattern("no such customer"), "no such customer");
        assert_eq!(pattern(""), "");

        // A pattern must fit into a URL.
        let long = format!("{} {} at the end", "x".repeat(1_000_000), "SELECT ".repeat(1_000));
        assert_eq!(pattern(&long), format!("* {}…", "SELECT ".repeat(43)));
    }

    /// The handler can return the error inside an error of its own.
    #[test]
    fn poison_is_recognized_behind_another_error() {
        let id = MessageId::new("order-17").unwrap();
        let group = "billing".try_into().unwrap();
        let mut message = PendingMessage::new(group, Message::new(id, ""), PendingState::Dead);
        assert!(!message.is_poison());
        message.error = format!("cannot bill: {}", crate::Error::poison("no amount"));
        assert!(message.is_poison());
    }
}
