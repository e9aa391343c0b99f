//! [`Races`]: when to answer a *notification*, which is a wake-up from the store. It does no I/O and reads no clock.
//!
//! A notification reaches all replicas, but only one gets the message. So a consumer that has lost such a race pauses,
//! and answers all notifications of that time with one take. The last winner keeps answering at once.

use std::time::Duration;

use tokio::time::Instant;

const SHORTEST_PAUSE: Duration = Duration::from_millis(8);

/// A message waits at most this long if the last winner no longer answers.
pub(super) const LONGEST_PAUSE: Duration = Duration::from_millis(250);

/// A find only divides the next pause by this. Otherwise, each find by chance would cost a series of lost races.
const DIVISOR_PER_FIND: u32 = 4;

/// For this long after a lost race, a consumer assumes that it has *rivals*: other replicas that take messages.
const MEMORY_OF_RIVALS: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Workers {
    SomeIdle,
    /// Some are idle, but the cap of a route is full.
    Capped,
    AllBusy,
}

#[derive(Default)]
pub(super) struct Races {
    /// The first notification since the last take began.
    notified_at: Option<Instant>,
    /// When the last take began, if it answers a notification.
    racing_since: Option<Instant>,
    /// Each lost race doubles it.
    pause: Duration,
    paused_until: Option<Instant>,
    /// Until this time, a notification may tell of a commit of this process.
    own_commit_until: Option<Instant>,
    rivals_until: Option<Instant>,
    /// Whether there was a race, and no find since. Otherwise, this consumer may itself have taken a message before its
    /// notification came.
    loss_shows_rival: bool,
}

impl Races {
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
    pub(super) fn next_take(&self, workers: Workers) -> Option<Instant> {
        let notified_at = self.notified_at?;
        // The last winner would otherwise lease each message that an idle replica could start.
        let gives_way = match workers {
            _ if self.expects_own_commit(notified_at) => false,
            Workers::SomeIdle => false,
            Workers::Capped => self.has_rivals(notified_at),
            // A winner may never have lost. If it is alone, the wait costs it only the prefetch.
            Workers::AllBusy => true,
        };
        Some(if gives_way {
            notified_at + LONGEST_PAUSE
        } else {
            self.paused_until.unwrap_or(notified_at)
        })
    }

    /// Notes that a take begins. Whatever its cause, it answers the notifications so far.
    pub(super) fn taking(&mut self, now: Instant) {
        self.racing_since = self.notified_at.take().map(|_| now);
    }

    pub(super) fn found_messages(&mut self) {
        self.loss_shows_rival = self.is_racing();
        self.pause /= DIVISOR_PER_FIND;
        self.paused_until = None;
    }

    pub(super) fn found_nothing(&mut self) {
        let Some(began) = self.racing_since else {
            return;
        };
        self.pause = (2 * self.pause).clamp(SHORTEST_PAUSE, LONGEST_PAUSE);
        self.paused_until = Some(began + self.pause);
        // An early poll may have taken our own message before its notification arrived, which is no sign of a rival.
        if self.expects_own_commit(began) {
            return;
        }
        if self.loss_shows_rival {
            self.rivals_until = Some(began + MEMORY_OF_RIVALS);
        }
        self.loss_shows_rival = true;
    }

    /// Lets a rival become the winner, because this consumer could not process what it has taken.
    pub(super) fn give_way(&mut self, now: Instant) {
        if self.has_rivals(now) && !self.expects_own_commit(now) {
            self.pause = LONGEST_PAUSE;
            self.paused_until = Some(now + LONGEST_PAUSE);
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

    fn has_rivals(&self, time: Instant) -> bool {
        self.rivals_until.is_some_and(|end| time < end)
    }
}
