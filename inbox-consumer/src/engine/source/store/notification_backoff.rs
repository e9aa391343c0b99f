//! [`NotificationBackoff`]: when to answer a *notification*, which is a wake-up from the store. It does no I/O and reads no clock.
//!
//! A notification reaches all replicas, but only one gets the message. So a consumer that has lost such a race pauses,
//! and answers all notifications of that time with one take. The last winner keeps answering at once.

use std::time::Duration;

use tokio::time::Instant;

const MIN_BACKOFF: Duration = Duration::from_millis(8);

/// A message waits at most this long if the last winner no longer answers.
pub(super) const MAX_BACKOFF: Duration = Duration::from_millis(250);

/// A find only divides the next pause by this. Otherwise, each find by chance would cost a series of lost races.
const BACKOFF_DIVISOR_PER_HIT: u32 = 4;

/// For this long after a lost race, a consumer assumes that it has *rivals*: other replicas that take messages.
const PEER_TTL: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WorkerState {
    SomeIdle,
    /// Some are idle, but the cap of a route is full.
    AtConcurrencyLimit,
    AllBusy,
}

#[derive(Default)]
pub(super) struct NotificationBackoff {
    /// The first notification since the last take began.
    notified_at: Option<Instant>,
    /// When the last take began, if it answers a notification.
    racing_since: Option<Instant>,
    /// Each lost race doubles it.
    backoff: Duration,
    backoff_until: Option<Instant>,
    /// Until this time, a notification may tell of a commit of this process.
    own_commit_until: Option<Instant>,
    has_peers_until: Option<Instant>,
    /// Whether there was a race, and no find since. Otherwise, this consumer may itself have taken a message before its
    /// notification came.
    empty_take_implies_peer: bool,
}

impl NotificationBackoff {
    pub(super) fn notify(&mut self, now: Instant) {
        self.notified_at.get_or_insert(now);
    }

    pub(super) const fn is_notified(&self) -> bool {
        self.notified_at.is_some()
    }

    /// Returns whether the last take answers a notification.
    pub(super) const fn is_racing(&self) -> bool {
        self.racing_since.is_some()
    }

    /// Returns when to answer the notifications, if there are any.
    pub(super) fn next_take(&self, workers: WorkerState) -> Option<Instant> {
        let notified_at = self.notified_at?;
        // The last winner would otherwise lease each message that an idle replica could start.
        let should_yield = match workers {
            _ if self.expects_own_commit(notified_at) => false,
            WorkerState::SomeIdle => false,
            WorkerState::AtConcurrencyLimit => self.has_peers(notified_at),
            // A winner may never have lost. If it is alone, the wait costs it only the prefetch.
            WorkerState::AllBusy => true,
        };
        Some(if should_yield {
            notified_at + MAX_BACKOFF
        } else {
            self.backoff_until.unwrap_or(notified_at)
        })
    }

    /// Notes that a take begins. Whatever its cause, it answers the notifications so far.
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
        // An early poll may have taken our own message before its notification arrived, which is no sign of a rival.
        if self.expects_own_commit(started_at) {
            return;
        }
        if self.empty_take_implies_peer {
            self.has_peers_until = Some(started_at + PEER_TTL);
        }
        self.empty_take_implies_peer = true;
    }

    /// Lets a rival become the winner, because this consumer could not process what it has taken.
    pub(super) fn yield_to_peers(&mut self, now: Instant) {
        if self.has_peers(now) && !self.expects_own_commit(now) {
            self.backoff = MAX_BACKOFF;
            self.backoff_until = Some(now + MAX_BACKOFF);
        }
    }

    /// Stops giving way to other instances until this time, so that a saturated route or an unknown message type does
    /// not delay locally enqueued messages for other routes.
    ///
    /// The backoff after empty takes still applies. Otherwise, if all instances enqueue, each notification would cost
    /// one take per instance.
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
