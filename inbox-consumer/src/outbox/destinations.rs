//! [`Destinations`]: the relay's backoff, for each subject that fails or is slow. It does no I/O and reads no clock.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::families::Families;
use super::sampler::ProbeSampler;
use crate::engine::outage::{BrokerHealth, OUTAGE_THRESHOLD, Outage};

/// The pause between two probes grows between these limits.
const MIN_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(5);

/// A worker waits for the broker a few times as long as its confirmations take, within these limits.
const MIN_WAIT_TIMEOUT: Duration = Duration::from_millis(500);
const MAX_WAIT_TIMEOUT: Duration = Duration::from_secs(2);

const MIN_POSTPONE_DELAY: Duration = Duration::from_millis(200);

/// Postponed messages come back this far apart, so that a backlog of any size leaves the store to the other messages.
const POSTPONE_SPACING: Duration = Duration::from_micros(500);

/// A destination is forgotten if it had no probe for this long.
const FAILURE_TTL: Duration = Duration::from_secs(60);

/// If postponed messages have not come back to an idle relay this long after they were due, they are no longer its concern.
const REDELIVERY_GRACE: Duration = Duration::from_secs(3);

const SLOW_REASON: &str = "the broker is slow to confirm messages with this subject";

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
    failing: HashMap<String, FailureState>,
    families: Families,
    /// Among the subjects of failing families, those that have not failed themselves do not compete with the others.
    first_probes: ProbeSampler,
    later_probes: ProbeSampler,
    wait_timeout: Duration,
    /// When the last postponed message is due.
    last_due_at: Instant,
    outage: Option<Outage>,
}

struct FailureState {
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
            first_probes: ProbeSampler::new(now),
            later_probes: ProbeSampler::new(now),
            wait_timeout: MIN_WAIT_TIMEOUT,
            last_due_at: now,
            outage: None,
        }
    }

    /// Returns how long a worker waits for a call.
    pub(super) const fn wait_timeout(&self) -> Duration {
        self.wait_timeout
    }

    /// Decides about at least one message. The caller must report the answer to what it publishes.
    pub(super) fn admit(&mut self, subject: &str, messages: usize, now: Instant) -> Admission {
        let family_reason = self.families.reason(subject);
        let Some(failing) = self.failing.get_mut(subject) else {
            return family_reason.map_or(Admission::All, |reason| Admission::Postpone {
                reason,
                probe: self.first_probes.sample(now).then_some(0),
            });
        };
        failing.has_messages = true;
        // The probes take turns, in case the cause is one message.
        let probe = failing
            .next_probe
            .take_if(|time| *time <= now && (family_reason.is_none() || self.later_probes.sample(now)))
            .map(|_| failing.probes % messages);
        Admission::Postpone {
            reason: family_reason.unwrap_or_else(|| Arc::clone(&failing.reason)),
            probe,
        }
    }

    /// Notes that the broker has confirmed or rejected a message.
    pub(super) fn record_success(&mut self, subject: &str) {
        self.failing.remove(subject);
        self.families.record_success(subject);
    }

    /// Notes how long a confirmation has taken.
    pub(super) fn record_latency(&mut self, elapsed: Duration) {
        self.wait_timeout = (3 * elapsed)
            .max(self.wait_timeout / 10 * 9)
            .clamp(MIN_WAIT_TIMEOUT, MAX_WAIT_TIMEOUT);
    }

    /// Notes that all messages of a call have failed, after it `elapsed` this long.
    pub(super) fn record_failure(&mut self, subject: &str, reason: Arc<str>, elapsed: Duration, now: Instant) {
        // No worker waits for a probe, so only its end shows that it was slow.
        if elapsed >= self.wait_timeout {
            self.families.record_failure(subject, &reason, now);
        }
        let failing = self.entry(subject, now);
        let backoff = ((now - failing.since) / 2).clamp(MIN_BACKOFF, MAX_BACKOFF);
        (failing.next_probe, failing.probes, failing.reason) = (Some(now + backoff), failing.probes + 1, reason);
    }

    /// Notes that a call has no answer yet.
    pub(super) fn record_slow(&mut self, subject: &str, now: Instant) {
        self.families.record_failure(subject, SLOW_REASON, now);
        self.entry(subject, now).next_probe = None;
    }

    /// Returns the delay for this many postponed messages.
    pub(super) fn delay(&mut self, messages: usize, now: Instant) -> Duration {
        let first = self.last_due_at.max(now + MIN_POSTPONE_DELAY);
        self.last_due_at = first + POSTPONE_SPACING.saturating_mul(u32::try_from(messages).unwrap_or(u32::MAX));
        first - now
    }

    /// Forgets the destinations that get no more messages. Another relay may have published them, and subjects can be as many
    /// as messages.
    pub(super) fn evict_expired(&mut self, now: Instant) {
        self.failing
            .retain(|_, failing| failing.next_probe.is_none_or(|time| now < time + FAILURE_TTL));
        self.failing.shrink_to_fit();
        self.families.evict_expired(now);
    }

    /// Notes that the relay has no message, and that none is due.
    pub(super) fn record_idle(&mut self, now: Instant) {
        if self.last_due_at + REDELIVERY_GRACE <= now {
            for failing in self.failing.values_mut() {
                failing.has_messages = false;
            }
        }
    }

    /// Keeps up an outage while any destination with messages fails or is overdue, even if others work.
    pub(super) fn report(&mut self, health: &BrokerHealth, now: Instant) {
        let is_down = |failing: &FailureState| failing.probes > 0 || now >= failing.since + OUTAGE_THRESHOLD;
        let is_down = self
            .failing
            .values()
            .filter(|failing| failing.has_messages)
            .any(is_down);
        self.outage = is_down.then(|| self.outage.take().unwrap_or_else(|| health.begin_outage()));
    }

    fn entry(&mut self, subject: &str, now: Instant) -> &mut FailureState {
        self.failing.entry(subject.to_owned()).or_insert_with(|| FailureState {
            since: now,
            next_probe: None,
            probes: 0,
            has_messages: true,
            reason: SLOW_REASON.into(),
        })
    }
}
