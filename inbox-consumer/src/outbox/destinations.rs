//! [`Destinations`]: the relay's backoff, for each subject that fails or is slow. It does no I/O and reads no clock.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::families::Families;
use super::sample::Sample;
use crate::engine::outage::{BrokerHealth, OVERDUE, Outage};

/// The pause between two probes grows between these limits.
const SHORTEST_PAUSE: Duration = Duration::from_millis(50);
const LONGEST_PAUSE: Duration = Duration::from_secs(5);

/// A worker waits for the broker a few times as long as its confirmations take, within these limits.
const SHORTEST_PATIENCE: Duration = Duration::from_millis(500);
const LONGEST_PATIENCE: Duration = Duration::from_secs(2);

const SHORTEST_DELAY: Duration = Duration::from_millis(200);

/// Postponed messages come back this far apart, so that a backlog of any size leaves the store to the other messages.
const SPACING: Duration = Duration::from_micros(500);

/// A destination is forgotten if it had no probe for this long.
const MEMORY: Duration = Duration::from_secs(60);

/// If postponed messages have not come back to an idle relay this long after they were due, they are no longer its concern.
const ABSENCE: Duration = Duration::from_secs(3);

const IS_SLOW: &str = "the broker is slow to confirm messages with this subject";

/// What happens to the messages for one destination.
#[derive(Debug)]
pub(super) enum Admission {
    All,
    /// They are postponed for this reason, except the one at the place of the probe.
    Postpone {
        reason: Arc<str>,
        probe: Option<usize>,
    },
}

pub(super) struct Destinations {
    failing: HashMap<String, Failing>,
    families: Families,
    /// Among the subjects of failing families, those that have not failed themselves do not compete with the others.
    first_probes: Sample,
    later_probes: Sample,
    patience: Duration,
    /// When the last postponed message is due.
    horizon: Instant,
    outage: Option<Outage>,
}

struct Failing {
    since: Instant,
    /// `None` while a call is on its way.
    next_probe: Option<Instant>,
    probes: usize,
    /// Whether messages are known to wait for it.
    has_messages: bool,
    reason: Arc<str>,
}

impl Destinations {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            failing: HashMap::new(),
            families: Families::default(),
            first_probes: Sample::new(now),
            later_probes: Sample::new(now),
            patience: SHORTEST_PATIENCE,
            horizon: now,
            outage: None,
        }
    }

    /// Returns how long a worker waits for a call.
    pub(super) const fn patience(&self) -> Duration {
        self.patience
    }

    /// Decides about at least one message. The caller must report the answer to what it publishes.
    pub(super) fn admit(&mut self, subject: &str, messages: usize, now: Instant) -> Admission {
        let of_family = self.families.reason(subject);
        let Some(failing) = self.failing.get_mut(subject) else {
            return of_family.map_or(Admission::All, |reason| Admission::Postpone {
                reason,
                probe: self.first_probes.draw(now).then_some(0),
            });
        };
        failing.has_messages = true;
        // The probes take turns, in case the cause is one message.
        let probe = failing
            .next_probe
            .take_if(|time| *time <= now && (of_family.is_none() || self.later_probes.draw(now)))
            .map(|_| failing.probes % messages);
        Admission::Postpone {
            reason: of_family.unwrap_or_else(|| Arc::clone(&failing.reason)),
            probe,
        }
    }

    /// Notes that the broker has confirmed or rejected a message.
    pub(super) fn worked(&mut self, subject: &str) {
        self.failing.remove(subject);
        self.families.worked(subject);
    }

    /// Notes how long a confirmation has taken.
    pub(super) fn confirmed_after(&mut self, took: Duration) {
        self.patience = (3 * took)
            .max(self.patience / 10 * 9)
            .clamp(SHORTEST_PATIENCE, LONGEST_PATIENCE);
    }

    /// Notes that all messages of a call have failed, after it `took` this long.
    pub(super) fn failed(&mut self, subject: &str, reason: Arc<str>, took: Duration, now: Instant) {
        // No worker waits for a probe, so only its end shows that it was slow.
        if took >= self.patience {
            self.families.failed(subject, &reason, now);
        }
        let failing = self.entry(subject, now);
        let pause = ((now - failing.since) / 2).clamp(SHORTEST_PAUSE, LONGEST_PAUSE);
        (failing.next_probe, failing.probes, failing.reason) = (Some(now + pause), failing.probes + 1, reason);
    }

    /// Notes that a call has no answer yet.
    pub(super) fn is_slow(&mut self, subject: &str, now: Instant) {
        self.families.failed(subject, IS_SLOW, now);
        self.entry(subject, now).next_probe = None;
    }

    /// Returns the delay for this many postponed messages.
    pub(super) fn delay(&mut self, messages: usize, now: Instant) -> Duration {
        let first = self.horizon.max(now + SHORTEST_DELAY);
        self.horizon = first + SPACING.saturating_mul(u32::try_from(messages).unwrap_or(u32::MAX));
        first - now
    }

    /// Forgets the destinations that get no more messages. Another relay may have published them, and subjects can be as many
    /// as messages.
    pub(super) fn forget_unused(&mut self, now: Instant) {
        self.failing
            .retain(|_, failing| failing.next_probe.is_none_or(|time| now < time + MEMORY));
        self.failing.shrink_to_fit();
        self.families.forget_unused(now);
    }

    /// Notes that the relay has no message, and that none is due.
    pub(super) fn note_idle(&mut self, now: Instant) {
        if self.horizon + ABSENCE <= now {
            for failing in self.failing.values_mut() {
                failing.has_messages = false;
            }
        }
    }

    /// Keeps up an outage while any destination with messages fails or is overdue, even if others work.
    pub(super) fn report(&mut self, health: &BrokerHealth, now: Instant) {
        let is_down = |failing: &Failing| failing.probes > 0 || now >= failing.since + OVERDUE;
        let is_down = self
            .failing
            .values()
            .filter(|failing| failing.has_messages)
            .any(is_down);
        self.outage = is_down.then(|| self.outage.take().unwrap_or_else(|| health.begin_outage()));
    }

    fn entry(&mut self, subject: &str, now: Instant) -> &mut Failing {
        self.failing.entry(subject.to_owned()).or_insert_with(|| Failing {
            since: now,
            next_probe: None,
            probes: 0,
            has_messages: true,
            reason: IS_SLOW.into(),
        })
    }
}
