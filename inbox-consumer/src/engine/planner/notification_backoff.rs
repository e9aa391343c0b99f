//! [`NotificationBackoff`]: decides when to dequeue after a store notification, such as PostgreSQL's `NOTIFY`. It does
//! no I/O and reads no clock.
//!
//! A notification reaches every instance. All of them race to dequeue the message, but only one gets it. To save
//! requests, an instance that loses backs off, and then sends a single dequeue for all notifications that arrived
//! meanwhile. The winner keeps dequeuing immediately.

use std::time::Duration;

use tokio::time::Instant;

const MIN_BACKOFF: Duration = Duration::from_millis(8);

/// The longest that we delay a dequeue after a notification. We delay in the hope that another instance dequeues the
/// message. If none does, the message is late by at most this much.
pub(super) const MAX_BACKOFF: Duration = Duration::from_millis(250);

/// A dequeue that finds messages divides the backoff by this, instead of resetting it to zero. An instance that usually
/// loses messages to other instances sometimes gets one by luck. After a reset, it would waste several empty dequeues
/// to build its backoff up again.
const BACKOFF_DIVISOR_PER_HIT: u32 = 4;

/// If a dequeue after a notification is empty, another instance (a *peer*) probably got the message first. We then
/// assume for this long that we have peers.
const PEER_TTL: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WorkerState {
    SomeIdle,
    /// Some workers are idle, but a route is at its concurrency limit.
    AtConcurrencyLimit,
    AllBusy,
}

#[derive(Default)]
pub(super) struct NotificationBackoff {
    /// The arrival time of the oldest notification for which we have not started a dequeue yet.
    notified_at: Option<Instant>,
    /// When the last dequeue started, if it followed a notification.
    racing_since: Option<Instant>,
    /// Doubles whenever a dequeue after a notification comes back empty.
    backoff: Duration,
    backoff_until: Option<Instant>,
    not_before: Option<Instant>,
    /// Until this time, a notification may be for a message that this process enqueued itself.
    own_commit_until: Option<Instant>,
    has_peers_until: Option<Instant>,
    /// Whether an empty dequeue after a notification means that another instance got the message.
    ///
    /// That is not so if our own poll found the message before its notification arrived. The flag is therefore cleared
    /// when a dequeue finds messages without having been notified. It also starts out `false`.
    empty_take_implies_peer: bool,
}

impl NotificationBackoff {
    pub(super) fn notify(&mut self, now: Instant) {
        self.notified_at.get_or_insert(now);
    }

    pub(super) const fn is_notified(&self) -> bool {
        self.notified_at.is_some()
    }

    /// Returns whether the last dequeue followed a notification.
    pub(super) const fn is_racing(&self) -> bool {
        self.racing_since.is_some()
    }

    /// Returns when to dequeue in response to outstanding notifications, or `None` if there are none.
    pub(super) fn next_take(&self, workers: WorkerState) -> Option<Instant> {
        let notified_at = self.notified_at?;
        // If we could not start the new message right away, delay the dequeue (*yield*) so that an idle instance gets
        // there first. Otherwise, a busy instance would keep leasing messages that only sit in its memory.
        let should_yield = match workers {
            WorkerState::SomeIdle => false,
            WorkerState::AtConcurrencyLimit => self.has_peers(notified_at) && !self.expects_own_commit(notified_at),
            // Delay even if we know of no other instance. We notice other instances only by losing a message to them,
            // which never happens if we are always fastest. If we really are alone, we merely prefetch later, since no
            // worker is free anyway.
            WorkerState::AllBusy => true,
        };
        let time = if should_yield {
            notified_at + MAX_BACKOFF
        } else {
            self.backoff_until.unwrap_or(notified_at)
        };
        Some(self.not_before.map_or(time, |earliest| earliest.max(time)))
    }

    /// Delays our response to notifications until `time`, whatever our dequeues return in the meantime.
    pub(super) fn wait_until(&mut self, time: Instant) {
        self.not_before = self.not_before.max(Some(time));
    }

    /// Records the start of a dequeue. Whatever triggered it, the dequeue serves all notifications received so far.
    pub(super) fn record_take_start(&mut self, now: Instant) {
        self.racing_since = self.notified_at.take().map(|_| now);
    }

    pub(super) fn record_hit(&mut self) {
        self.empty_take_implies_peer = self.is_racing();
        self.backoff /= BACKOFF_DIVISOR_PER_HIT;
        self.backoff_until = None;
    }

    pub(super) fn record_empty_take(&mut self) {
        let Some(started_at) = self.racing_since else {
            return;
        };
        self.backoff = (2 * self.backoff).clamp(MIN_BACKOFF, MAX_BACKOFF);
        self.backoff_until = Some(started_at + self.backoff);
        // This process recently enqueued a message and polled for it. That poll may have got the message before its
        // notification arrived. The empty dequeue then does not mean that another instance exists.
        if self.expects_own_commit(started_at) {
            return;
        }
        if self.empty_take_implies_peer {
            self.has_peers_until = Some(started_at + PEER_TTL);
        }
        self.empty_take_implies_peer = true;
    }

    /// Delays our reaction to notifications, so that another instance gets the next message first. Called when this
    /// instance could not process a message that it dequeued.
    pub(super) fn yield_to_peers(&mut self, now: Instant) {
        if self.has_peers(now) && !self.expects_own_commit(now) {
            self.backoff = MAX_BACKOFF;
            self.backoff_until = Some(now + MAX_BACKOFF);
        }
    }

    /// Records that this process has enqueued a message, whose notification may arrive any time before `until`.
    ///
    /// An instance that has a route at its concurrency limit, or cannot handle some message type, normally delays its
    /// dequeues so that other instances go first. That would also delay our own message, which we may be able to run.
    /// We therefore skip that delay before `until`.
    ///
    /// We still back off after empty dequeues. Otherwise, if all instances enqueued, all of them would dequeue after
    /// every notification.
    pub(super) const fn expect_own_commit(&mut self, until: Instant) {
        self.own_commit_until = Some(until);
    }

    fn expects_own_commit(&self, time: Instant) -> bool {
        self.own_commit_until.is_some_and(|end| time < end)
    }

    fn has_peers(&self, time: Instant) -> bool {
        self.has_peers_until.is_some_and(|end| time < end)
    }
}
