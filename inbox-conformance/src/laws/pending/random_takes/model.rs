//! The reference model for the randomized test: the expected pending messages, and which dequeue results they allow.

use std::fmt;

use inbox_core::{Lease, MessageId, PendingMessage, Take};

use crate::context::{Because, Check, expect};
use crate::pending::{ids_of, list};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    Due,
    Delayed,
    /// The message has an unexpired lease.
    Held,
    /// The message's lease has expired, but its token is still valid because nobody has taken it over.
    Expired,
    /// The message's lease expired, and then another message with the same ordering key was dequeued, which invalidates
    /// the lease's token. A store may report the message as either waiting or running.
    Revoked,
    Dead,
    Blocking,
    Discarded,
}

impl State {
    pub(super) const fn has_valid_lease(self) -> bool {
        matches!(self, Self::Held | Self::Expired)
    }

    pub(super) const fn is_due(self) -> bool {
        matches!(self, Self::Due | Self::Expired | Self::Revoked)
    }
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Row {
    pub(super) id: MessageId,
    pub(super) key: Option<&'static str>,
    pub(super) state: State,
    /// The message's most recent lease, which may no longer be valid.
    pub(super) lease: Option<Lease>,
}

impl Row {
    fn shares_key_with(&self, other: &Self) -> bool {
        self.id == other.id || (self.key.is_some() && self.key == other.key)
    }
}

/// The pending messages, in the order in which they were parked.
#[derive(Debug, Default)]
pub(super) struct Model {
    pub(super) rows: Vec<Row>,
}

impl Model {
    /// Returns the messages that share `row`'s ordering key, in order. A message without a key forms its own queue.
    ///
    /// Leaves out `Dead` and `Discarded` messages, because they do not hold up later ones.
    fn queue(&self, row: &Row) -> Vec<Row> {
        let is_queued = |other: &Row| !matches!(other.state, State::Dead | State::Discarded);
        let rows = self.rows.iter().copied();
        rows.filter(|other| is_queued(other) && other.shares_key_with(row))
            .collect()
    }

    /// Returns the due messages at the front of `row`'s queue, or nothing if a message in that queue has an unexpired
    /// lease. A dequeue may return any prefix of this list.
    fn available(&self, row: &Row) -> Vec<MessageId> {
        let queue = self.queue(row);
        let is_free = queue.iter().all(|row| row.state != State::Held);
        let due = queue.iter().take_while(|row| is_free && row.state.is_due());
        due.map(|row| row.id).collect()
    }

    /// Checks the result of a dequeue against the model. A store may choose any ordering keys, and may return fewer
    /// messages than are available.
    pub(super) fn check(&self, take: Take, taken: &[PendingMessage]) -> Check {
        let ids = ids_of(taken);
        let require = |holds: bool, rule: &str, cause: &str| {
            expect(holds, format!("{rule}; the store has {self}"), list(&ids)).because(cause)
        };
        let rows: Vec<&Row> = ids
            .iter()
            .filter_map(|id| self.rows.iter().find(|row| row.id == *id))
            .collect();
        require(
            rows.len() == ids.len() && ids.len() <= take.limit as usize,
            "only pending messages, and no more than the limit",
            "`take_batch` returns a settled message, or ignores the group or the limit",
        )?;
        for row in &rows {
            require(
                self.queue(row).iter().all(|row| row.state != State::Held),
                "no message whose ordering key another consumer holds",
                "two consumers hold one ordering key, because `take_batch` does not check all of the key's leases",
            )?;
            let of_key = rows.iter().filter(|other| other.shares_key_with(row));
            let of_key: Vec<MessageId> = of_key.map(|row| row.id).collect();
            require(
                self.available(row).starts_with(&of_key) && of_key.len() <= take.per_key as usize,
                "the first due messages of each ordering key, in order, and no more than the limit",
                "a message overtakes an earlier one with its ordering key, or `take_batch` returns a message that is \
                 not due",
            )?;
            require(
                !take.isolates_interrupted || row.state != State::Expired || ids.len() == 1,
                "an interrupted message in a batch of its own",
                "`take_batch` returns a message whose lease has expired together with other messages",
            )?;
        }
        require(
            !ids.is_empty() || self.rows.iter().all(|row| self.available(row).is_empty()),
            "the first message of a free ordering key",
            "one of the last steps freed an ordering key, but did not make the key's next message available",
        )
    }

    /// Records the leases of newly dequeued messages.
    ///
    /// Dequeuing a message invalidates any expired lease on another message with the same ordering key. Returns the
    /// leases that were invalidated this way.
    pub(super) fn lease(&mut self, taken: &[PendingMessage], state: State) -> Vec<Lease> {
        let mut revoked = Vec::new();
        let lease_of = |row: &Row| Some(taken.iter().find(|taken| taken.message.id == row.id)?.message.lease());
        let leased: Vec<Row> = self
            .rows
            .iter()
            .copied()
            .filter(|row| lease_of(row).is_some())
            .collect();
        for row in &mut self.rows {
            if let Some(lease) = lease_of(row) {
                row.state = state;
                row.lease = Some(lease);
            } else if row.state == State::Expired && leased.iter().any(|other| other.shares_key_with(row)) {
                row.state = State::Revoked;
                revoked.extend(row.lease);
            }
        }
        revoked
    }
}

impl fmt::Display for Model {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let row = |row: &Row| format!("{} ({}, {:?})", row.id, row.key.unwrap_or("no key"), row.state);
        write!(f, "[{}]", self.rows.iter().map(row).collect::<Vec<_>>().join(", "))
    }
}
