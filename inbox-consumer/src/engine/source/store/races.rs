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

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Workers {
    SomeIdle,
    AllBusy,
}

#[derive(Default)]
pub(super) struct Races {
    /// The first notification since the last take began.
    notified_at: Option<Instant>,
    /// When the open take began, if it answers a notification.
    racing_since: Option<Instant>,
    /// Each lost race doubles it.
    pause: Duration,
    paused_until: Option<Instant>,
}

impl Races {
    pub(super) fn notify(&mut self, now: Instant) {
        self.notified_at.get_or_insert(now);
    }

    pub(super) const fn is_notified(&self) -> bool {
        self.notified_at.is_some()
    }

    /// Returns whether the open take answers a notification.
    pub(super) const fn is_racing(&self) -> bool {
        self.racing_since.is_some()
    }

    /// Returns when to answer the notifications, if there are any.
    pub(super) fn next_take(&self, workers: Workers) -> Option<Instant> {
        let notified_at = self.notified_at?;
        Some(match workers {
            Workers::SomeIdle => self.paused_until.unwrap_or(notified_at),
            // The last winner would otherwise prefetch each message that an idle replica could start.
            Workers::AllBusy => notified_at + LONGEST_PAUSE,
        })
    }

    /// Notes that a take begins. Whatever its cause, it answers the notifications so far.
    pub(super) fn taking(&mut self, now: Instant) {
        self.racing_since = self.notified_at.take().map(|_| now);
    }

    pub(super) fn answered(&mut self, has_messages: bool) {
        let racing_since = self.racing_since.take();
        if has_messages {
            self.pause /= DIVISOR_PER_FIND;
            self.paused_until = None;
        } else if let Some(began) = racing_since {
            self.pause = (2 * self.pause).clamp(SHORTEST_PAUSE, LONGEST_PAUSE);
            self.paused_until = Some(began + self.pause);
        }
    }

    pub(super) fn forget_losses(&mut self) {
        *self = Self {
            notified_at: self.notified_at,
            ..Self::default()
        };
    }
}
