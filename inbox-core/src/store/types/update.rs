//! [`Update`], a write to a leased message.

use std::time::Duration;

#[cfg(doc)]
use super::{PendingMessage, PendingState};
#[cfg(doc)]
use crate::Pending;
use crate::message::{Lease, MessageId};

/// A write to a leased message, for [`Pending::update_batch`]. A field that is `None` keeps its stored value.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Update {
    /// The message's id.
    pub id: MessageId,
    /// The fencing token of the caller's lease.
    pub token: i64,
    /// The new number of [attempts](crate::Message::attempt).
    pub attempts: Option<u32>,
    /// The new [error](PendingMessage::error).
    pub error: Option<String>,
    /// The new [notes](PendingMessage::notes).
    pub notes: Option<String>,
    /// The new [lane](PendingMessage::lane).
    pub lane: Option<String>,
    /// What becomes of the lease and the message.
    pub then: AfterUpdate,
}

impl Update {
    /// Creates an update that changes no field.
    pub const fn new(lease: Lease, then: AfterUpdate) -> Self {
        Self {
            id: lease.id,
            token: lease.token,
            attempts: None,
            error: None,
            notes: None,
            lane: None,
            then,
        }
    }

    /// Creates an update that only ends a lease, and makes the message due immediately.
    pub const fn release(lease: Lease) -> Self {
        Self::new(lease, AfterUpdate::Due(Duration::ZERO))
    }

    /// Sets the number of attempts.
    #[must_use]
    pub const fn attempts(mut self, attempts: u32) -> Self {
        self.attempts = Some(attempts);
        self
    }

    /// Sets the error.
    #[must_use]
    pub fn error(mut self, error: impl Into<String>) -> Self {
        self.error = Some(error.into());
        self
    }

    /// Sets the notes.
    #[must_use]
    pub fn notes(mut self, notes: impl Into<String>) -> Self {
        self.notes = Some(notes.into());
        self
    }

    /// Sets the lane.
    #[must_use]
    pub fn lane(mut self, lane: impl Into<String>) -> Self {
        self.lane = Some(lane.into());
        self
    }

    /// Returns the lease that the update requires. Its `attempt` is 0.
    pub const fn lease(&self) -> Lease {
        Lease {
            id: self.id,
            token: self.token,
            attempt: 0,
        }
    }
}

/// What an [`Update`] does after it has written its fields.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AfterUpdate {
    /// The lease goes on, with the same fencing token and expiry.
    KeepLease,
    /// The lease ends, and the message is due this long after the update. A running message becomes
    /// [`Waiting`](PendingState::Waiting), and a [`Leased`](PendingState::Leased) one stays `Leased`.
    Due(Duration),
    /// The lease ends, and the message becomes a dead letter. The caller never asks this of a
    /// [`Leased`](PendingState::Leased) message, which still belongs to the broker.
    Dead,
    /// Like `Dead`, but the dead letter *blocks* its ordering key.
    ///
    /// The dead letter keeps its position among the messages with that key, and the later messages wait until it is
    /// retried or discarded. Reads return it with [`blocks_key`](PendingMessage::blocks_key) set, and
    /// [`Pending::queues`] counts it. In every other respect, or if it has no ordering key, it is an ordinary dead
    /// letter. A store can represent it as a waiting message that is never due.
    Block,
}
