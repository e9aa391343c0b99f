//! [`NotificationBackoff`]: decides when to dequeue after a store notification, such as PostgreSQL's `NOTIFY`. It does
//! no I/O and reads no clock.
//!
//! A notification reaches every instance, but only one wins the race for the message. An instance that loses backs off,
//! and serves all notifications from that period with a single dequeue. The latest winner keeps dequeuing immediately.

use std::time::Duration;

use tokio::time::Instant;

const MIN_BACKOFF: Duration = Duration::from_millis(8);

/// Bounds how long a message waits if the instance that has been winning the dequeue races stops responding to
/// notifications.
pub(super) const MAX_BACKOFF: Duration = Duration::from_millis(250);

/// A successful dequeue divides the backoff by this instead of resetting it. Otherwise, each lucky win would be
/// followed by another series of empty dequeues.
const BACKOFF_DIVISOR_PER_HIT: u32 = 4;

/// For this long after losing a race for a message, we assume that other instances (*peers*) are dequeuing too.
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
    /// When the first notification since the start of the last dequeue arrived.
    notified_at: Option<Instant>,
    /// When the last dequeue started, if it followed a notification.
    racing_since: Option<Instant>,
    /// Doubles whenever a dequeue after a notification comes back empty.
    backoff: Duration,
    backoff_until: Option<Instant>,
    /// Until this time, a notification may be for a message that this process enqueued itself.
    own_commit_until: Option<Instant>,
    has_peers_until: Option<Instant>,
    /// Whether an empty dequeue after a notification is evidence of another instance. False until the first race, and
    /// whenever a dequeue that followed no notification finds messages, because we may then have dequeued a message
    /// ourselves before its notification arrived.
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
        // Delay dequeuing when we have no capacity. Otherwise, the instance that dequeued last would keep leasing
        // messages that an idle instance could run.
        let should_yield = match workers {
            _ if self.expects_own_commit(notified_at) => false,
            WorkerState::SomeIdle => false,
            WorkerState::AtConcurrencyLimit => self.has_peers(notified_at),
            // Yield even without evidence of peers, since an instance that always wins never sees any. If there are
            // none, the delay costs only the prefetch.
            WorkerState::AllBusy => true,
        };
        Some(if should_yield {
            notified_at + MAX_BACKOFF
        } else {
            self.backoff_until.unwrap_or(notified_at)
        })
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
        // An early poll may have dequeued our own message before its notification arrived, so this is no evidence of
        // another instance.
        if self.expects_own_commit(started_at) {
            return;
        }
        if self.empty_take_implies_peer {
            self.has_peers_until = Some(started_at + PEER_TTL);
        }
        self.empty_take_implies_peer = true;
    }

    /// Backs off so that another instance wins the next race, because this one could not process what it dequeued.
    pub(super) fn yield_to_peers(&mut self, now: Instant) {
        if self.has_peers(now) && !self.expects_own_commit(now) {
            self.backoff = MAX_BACKOFF;
            self.backoff_until = Some(now + MAX_BACKOFF);
        }
    }

    /// Stops yielding to other instances until `until`, so that a saturated route or an unknown message type does not
    /// delay locally enqueued messages for other routes.
    ///
    /// The backoff after empty dequeues still applies. Otherwise, if all instances enqueue, each notification would
    /// cost one dequeue per instance.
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
