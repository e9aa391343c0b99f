//! [`Inbox::status`]: where a message is, from its record and its pending row.

use std::time::SystemTime;

use crate::error::{ErrorKind, Result};
use crate::inbox::Inbox;
use crate::message::{Key, MessageId};
use crate::store::types::{PendingMessage, PendingState, Record, Resolution};
use crate::store::{Pending, Transactions, Upkeep};

/// How often to read a message whose record keeps changing. A record normally changes once, when its message ends.
const MAX_READS: usize = 4;

/// Starts the answer that the HTTP layer stores for a request whose handler is running, or has failed.
pub const RESERVATION_PREFIX: &str = "running; owner=";

/// Where a message is. See [`Inbox::status`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum MessageStatus {
    /// The group knows nothing about the message. It was never stored, its transaction has not committed, or its record
    /// was purged. An HTTP request without a lease is unknown until its response is stored.
    Unknown,
    /// The message has never failed, and is not due yet by the local clock.
    Scheduled(Box<PendingMessage>),
    /// The message waits for its first attempt: for a worker, a limit, an earlier message with its ordering key, or the
    /// end of a postponement.
    Waiting(Box<PendingMessage>),
    /// A consumer has leased the message. If that consumer has died, another takes over when the lease expires.
    Running(Box<PendingMessage>),
    /// An attempt has failed, and another follows. A [leased](PendingState::Leased) message needs a redelivery for that.
    Retrying(Box<PendingMessage>),
    /// A dead letter, which waits for an operator.
    Dead(Box<PendingMessage>),
    /// An operator has discarded the message, and can still restore it.
    Discarded(Box<PendingMessage>),
    /// The message has ended, and will not run again.
    #[non_exhaustive]
    Ended {
        /// The record, whose [`resolution`](Record::resolution) says how the message ended.
        record: Record,
        /// The handler's [stored answer](Inbox::write_answer).
        answer: Option<Vec<u8>>,
    },
}

impl MessageStatus {
    fn of_pending(pending: PendingMessage) -> Self {
        let is_due = pending.available_at.is_some_and(|at| at <= SystemTime::now());
        let variant = match pending.state {
            PendingState::Waiting if pending.is_scheduled() => Self::Scheduled,
            PendingState::Waiting if pending.message.attempt == 0 => Self::Waiting,
            PendingState::Waiting => Self::Retrying,
            PendingState::Leased if is_due => Self::Retrying,
            PendingState::Running | PendingState::Leased => Self::Running,
            PendingState::Dead => Self::Dead,
            PendingState::Discarded => Self::Discarded,
        };
        variant(Box::new(pending))
    }

    /// Returns `unknown`, `scheduled`, `waiting`, `running`, `retrying`, `dead`, `discarded` or `ended`.
    pub const fn as_str(&self) -> &'static str {
        match self {
            Self::Unknown => "unknown",
            Self::Scheduled(_) => "scheduled",
            Self::Waiting(_) => "waiting",
            Self::Running(_) => "running",
            Self::Retrying(_) => "retrying",
            Self::Dead(_) => "dead",
            Self::Discarded(_) => "discarded",
            Self::Ended { .. } => "ended",
        }
    }

    /// Returns the stored message, with its payload, error and history, unless it is unknown or has ended.
    pub fn pending(&self) -> Option<&PendingMessage> {
        match self {
            Self::Scheduled(pending)
            | Self::Waiting(pending)
            | Self::Running(pending)
            | Self::Retrying(pending)
            | Self::Dead(pending)
            | Self::Discarded(pending) => Some(pending),
            Self::Unknown | Self::Ended { .. } => None,
        }
    }

    /// Returns the record of a message that has ended.
    pub const fn record(&self) -> Option<&Record> {
        match self {
            Self::Ended { record, .. } => Some(record),
            _ => None,
        }
    }

    /// Returns the number of attempts since the message was stored, or since an operator last retried it. An attempt
    /// that is running may not be counted yet. A record keeps this number only if a failure handler ended the message.
    pub fn attempts(&self) -> Option<u32> {
        match self {
            Self::Ended { record, .. } => record.resolution.failures().last().map(|failure| failure.attempt),
            _ => self.pending().map(|pending| pending.message.attempt),
        }
    }

    /// Returns the [progress](PendingMessage::progress) of a running message, if its step has
    /// [reported](crate::RunningStep::report_progress) any.
    pub fn progress(&self) -> Option<String> {
        self.pending()?.progress()
    }

    /// Returns when the next attempt of a scheduled, waiting or retrying message is due, by the store's clock.
    pub fn due_at(&self) -> Option<SystemTime> {
        match self {
            Self::Scheduled(pending) | Self::Waiting(pending) | Self::Retrying(pending) => pending.available_at,
            _ => None,
        }
    }

    /// Returns when the message became a dead letter, was discarded, or [ended](Record::processed_at). Returns `None`
    /// in any other state, and if the store does not have that time, as for a canceled message.
    pub fn stopped_at(&self) -> Option<SystemTime> {
        match self {
            Self::Dead(pending) => pending.dead_since(),
            Self::Discarded(pending) => pending.available_at,
            Self::Ended { record, .. } if record.resolution != Resolution::Canceled => record.processed_at,
            _ => None,
        }
    }
}

/// # For applications: looking up a message
impl<S: Upkeep + Pending> Inbox<S> {
    /// Returns where a message is in this group, as of one moment during the call.
    ///
    /// This never reports an end for a message that has not ended, even while another transaction enqueues, retries or
    /// completes it. The one exception is a discarded message in the middle of its purge: PostgreSQL and MySQL delete
    /// its record last, and that record looks like a processed message's.
    ///
    /// The call normally takes up to four reads, each on a connection of its own, and is cancel safe.
    ///
    /// ```
    /// use inbox_core::{Inbox, MemoryInbox, MessageId, MessageStatus, NewMessage, Transactions};
    ///
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> inbox_core::Result<()> {
    /// let exports = Inbox::new(MemoryInbox::new(), "exports")?;
    /// let mut tx = exports.store().begin().await?;
    /// exports.enqueue(&mut tx, NewMessage::new("export-17", "")?).await?;
    /// exports.store().commit(tx).await?;
    ///
    /// let status = exports.status(MessageId::new("export-17")?).await?;
    /// assert!(matches!(status, MessageStatus::Waiting(_)));
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Upkeep::find`], [`Pending::find_pending`] and
    /// [`InboxStore::find_answer`](crate::InboxStore::find_answer).
    pub async fn status(&self, id: MessageId) -> Result<MessageStatus> {
        status_of(&*self.store, &*self.store, &self.key(id)).await
    }
}

/// Implements [`Inbox::status`] for a store that is only known to be [`Pending`] at run time.
///
/// # Errors
///
/// Returns the errors of [`Inbox::status`].
pub async fn status_of<S: Upkeep, P: Pending + ?Sized>(records: &S, rows: &P, key: &Key) -> Result<MessageStatus> {
    // A job's record and pending row are written together, and its end deletes the row. So a message has ended if we
    // see its record first, and then no row. In the other order, an enqueue between the reads looks the same.
    let mut record = records.find(key).await?;
    for read in 1.. {
        match rows.find_pending(key).await? {
            // A duplicate's lease exists until `acquire` has seen the record.
            Some(lease) if lease.state == PendingState::Leased && record.is_some() => {}
            Some(pending) => return Ok(MessageStatus::of_pending(pending)),
            None => {}
        }
        let answer = match record {
            Some(_) => records.find_answer(key).await.or_else(none_if_unreadable)?,
            None => None,
        };
        // The message may have ended after we read its record. That changes the record's time, or creates the record
        // if the message ran under a lease.
        let earlier = std::mem::replace(&mut record, records.find(key).await?);
        if earlier != record && read < MAX_READS {
            continue;
        }
        let Some(mut record) = earlier else { break };
        let answer = record.resolve(answer);
        if record.resolution == Resolution::Unfinished {
            break;
        }
        return Ok(MessageStatus::Ended { record, answer });
    }
    Ok(MessageStatus::Unknown)
}

/// # For applications: looking up a record
impl<S: Upkeep + Transactions> Inbox<S> {
    /// Returns this group's record of a message, or `None` if there is no record.
    ///
    /// A job has a record as soon as it is enqueued, and so do retries and dead letters. Its
    /// [`resolution`](Record::resolution) is then [`Unfinished`](Resolution::Unfinished), and [`status`](Self::status)
    /// says more.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Upkeep::find`], [`Pending::find_pending`] and
    /// [`InboxStore::find_answer`](crate::InboxStore::find_answer).
    pub async fn find(&self, id: MessageId) -> Result<Option<Record>> {
        let key = self.key(id);
        let Some(mut record) = self.store.find(&key).await? else {
            return Ok(None);
        };
        // A role that only claims messages may have no access to pending rows, and then it has stored none.
        let pending = match self.store.pending() {
            Some(store) => store.find_pending(&key).await.or_else(none_if_unreadable)?,
            None => None,
        };
        if pending.is_some_and(|pending| pending.state != PendingState::Leased) {
            record.resolution = Resolution::Unfinished;
        } else {
            record.resolve(self.store.find_answer(&key).await.or_else(none_if_unreadable)?);
        }
        Ok(Some(record))
    }
}

impl Record {
    /// Takes the resolution from what the record stores as its answer, and returns the handler's own answer.
    fn resolve(&mut self, stored: Option<Vec<u8>>) -> Option<Vec<u8>> {
        let stored = stored?;
        if stored.starts_with(RESERVATION_PREFIX.as_bytes()) {
            self.resolution = Resolution::Unfinished;
            return None;
        }
        if let Some(resolution) = Resolution::from_answer(&stored) {
            self.resolution = resolution;
        }
        Resolution::answer_in(stored)
    }
}

/// Ignores that the store or its table lacks what we read, or that this role may not read it.
fn none_if_unreadable<T>(error: crate::Error) -> Result<Option<T>> {
    match error.kind() {
        ErrorKind::Unsupported | ErrorKind::Schema | ErrorKind::Denied => Ok(None),
        _ => Err(error),
    }
}
