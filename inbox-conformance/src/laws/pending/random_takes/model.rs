//! The reference model for the randomized test: the expected pending messages, and which dequeue results they allow.

use std::fmt;

use inbox_core::{Lease, MessageId, PendingMessage, PendingState, Take};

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
    /// the lease's token. The message still counts as interrupted.
    Revoked,
    Dead,
    Blocking,
    Discarded,
}

impl State {
    pub(super) const fn has_valid_lease(self) -> bool {
        matches!(self, Self::Held | Self::Expired)
    }

    const fn is_interrupted(self) -> bool {
        matches!(self, Self::Expired | Self::Revoked)
    }

    pub(super) const fn is_due(self) -> bool {
        matches!(self, Self::Due | Self::Expired | Self::Revoked)
    }
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Row {
    pub(super) id: MessageId,
    pub(super) key: Option<&'static str>,
    pub(super) lane: &'static str,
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
    /// lease. The list ends where the lane or the state changes. A dequeue may return any prefix of it.
    fn available(&self, row: &Row) -> Vec<MessageId> {
        let queue = self.queue(row);
        let is_free = queue.iter().all(|row| row.state != State::Held);
        let kind = |row: &Row| (row.lane, row.state.is_interrupted());
        let due = queue
            .iter()
            .take_while(|row| is_free && row.state.is_due() && kind(row) == kind(&queue[0]));
        due.map(|row| row.id).collect()
    }

    /// Checks the result of a dequeue against the model. A store may choose any ordering keys, and may return fewer
    /// messages than are available.
    pub(super) fn check(&self, take: &Take, taken: &[PendingMessage]) -> Check {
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
        for (row, pending) in rows.iter().zip(taken) {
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
                 not due, or whose lane or state differs from that of its key's first message",
            )?;
            require(
                pending.lane == row.lane && (pending.state == PendingState::Running) == row.state.is_interrupted(),
                "each message with its lane, and Running only if it was interrupted",
                "a method loses a message's lane, or `take_batch` does not return its previous state",
            )?;
        }
        // A tier is what a dequeue takes in one turn: the interrupted messages, or the waiting messages of a lane.
        let tier_of = |row: &Row| (!row.state.is_interrupted()).then_some(row.lane);
        let lanes = take.lanes.iter().map(|lane| (Some(lane.lane.as_str()), lane.quota));
        let mut rest = rows.len();
        for (tier, quota) in std::iter::once((None, u32::MAX)).chain(lanes) {
            let count = rows.iter().filter(|row| tier_of(row) == tier).count();
            rest -= count;
            require(
                count <= quota as usize,
                "no more than each lane's quota",
                "`take_batch` ignores a quota",
            )?;
            let is_left = |row: &Row| {
                tier_of(row) == tier && self.available(row).first() == Some(&row.id) && !ids.contains(&row.id)
            };
            if count < quota as usize && self.rows.iter().any(is_left) {
                require(
                    !ids.is_empty(),
                    "the first message of a free ordering key",
                    "one of the last steps freed an ordering key, but did not make the key's next message available",
                )?;
                require(
                    rest == 0,
                    "the interrupted messages, and then the lanes in their order",
                    "`take_batch` goes on to the next lane although an eligible message is left",
                )?;
            }
        }
        require(
            rest == 0,
            "no waiting message from another lane",
            "`take_batch` ignores the list of lanes",
        )
    }

    /// Checks what `lanes` returned after a dequeue, and what that dequeue reported.
    pub(super) fn check_lanes(&self, lanes: &[String], has_named_lanes: bool) -> Check {
        let is_waiting = |row: &Row| matches!(row.state, State::Due | State::Delayed);
        let named = || self.rows.iter().filter(|row| !row.lane.is_empty());
        let is_next = |row: &&Row| {
            let queue = self.queue(row);
            is_waiting(row) && queue[0].id == row.id && queue.iter().all(|row| row.state != State::Held)
        };
        let is_complete = named()
            .filter(is_next)
            .all(|row| has_named_lanes && lanes.iter().any(|lane| lane == row.lane));
        let may_list =
            |lane: &String| named().any(|row| row.lane == lane && (is_waiting(row) || row.state == State::Blocking));
        expect(
            is_complete && lanes.iter().all(may_list),
            format!("the named lanes that have waiting messages; the store has {self}"),
            format!("{lanes:?}, and `has_named_lanes: {has_named_lanes}`"),
        )
        .because("one of the last steps did not update the list of lanes, or `has_named_lanes` misses a lane")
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
        let row = |row: &Row| {
            let key = row.key.unwrap_or("no key");
            format!("{} ({key}, lane {:?}, {:?})", row.id, row.lane, row.state)
        };
        write!(f, "[{}]", self.rows.iter().map(row).collect::<Vec<_>>().join(", "))
    }
}
