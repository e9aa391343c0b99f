//! Per-group heuristics that a store keeps between dequeues to skip unnecessary queries. None of this affects
//! correctness.

use std::mem;
use std::time::{Duration, Instant};

use inbox_core::{PendingMessage, PendingState};

/// The result of a cheap query that checks whether a group has anything to dequeue.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct QueueProbe {
    /// The state of the messages to dequeue next, or `None` if no message is due.
    pub(crate) due: Option<PendingState>,
    /// Whether a waiting or running message has an ordering key.
    pub(crate) has_keys: bool,
}

/// What prompted a dequeue.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum TakeTrigger {
    #[default]
    Poll,
    Notification,
}

/// Predicts from a group's recent dequeues whether the next one can skip the [`QueueProbe`] query.
#[derive(Default)]
pub(crate) struct Backlog {
    /// When dequeues started skipping the probe query, or `None` if the next dequeue must probe.
    busy_since: Option<Instant>,
    /// Whether the last probe found messages with ordering keys.
    has_keys: bool,
    /// Whether the group is mostly idle: a dequeue found nothing, and each one since then followed a notification and
    /// got a single message without an ordering key.
    pub(super) is_idle: bool,
    /// Whether the last dequeue after a notification got a message without an ordering key. With many instances, most
    /// lose the race and get nothing, so they should probe first.
    trusts_notifications: bool,
    next_trigger: TakeTrigger,
    sweep: Sweep,
}

impl Backlog {
    pub(crate) const fn note_notification(&mut self) {
        self.next_trigger = TakeTrigger::Notification;
    }

    /// Returns what triggered this dequeue, and resets it, so that each notification applies to only one dequeue.
    pub(crate) fn start_take(&mut self) -> TakeTrigger {
        let trigger = mem::take(&mut self.next_trigger);
        if trigger == TakeTrigger::Notification && self.trusts_notifications {
            self.set_busy(true);
        }
        trigger
    }

    pub(crate) fn end_take(&mut self, trigger: TakeTrigger, taken: &[PendingMessage]) {
        if trigger == TakeTrigger::Notification {
            self.trusts_notifications = taken.first().is_some_and(|first| first.ordering_key.is_none());
        }
        let is_lone_message = self.is_idle && taken.len() == 1;
        if taken.is_empty() || is_lone_message {
            self.set_busy(false);
        }
        self.is_idle =
            taken.is_empty() || (is_lone_message && trigger == TakeTrigger::Notification && self.trusts_notifications);
    }

    /// Returns a probe result that the next dequeue can assume without querying, or `None` if it must run the probe.
    pub(crate) fn assumed_probe(&self) -> Option<QueueProbe> {
        self.busy_since.filter(|start| start.elapsed() < Sweep::INTERVAL)?;
        Some(QueueProbe {
            due: Some(PendingState::Waiting),
            has_keys: self.has_keys,
        })
    }

    pub(crate) fn note_probe(&mut self, probe: QueueProbe) {
        self.busy_since = probe.due.map(|_| Instant::now());
        self.has_keys = probe.has_keys;
    }

    /// Records whether the next dequeue is likely to find a message.
    pub(crate) fn set_busy(&mut self, is_busy: bool) {
        self.busy_since = is_busy.then(|| self.busy_since.unwrap_or_else(Instant::now));
    }

    /// Returns the ordering key at which the [`Sweep`] resumes, or `None` if it isn't due yet.
    pub(crate) fn start_sweep(&mut self) -> Option<String> {
        let sweep = &mut self.sweep;
        if sweep.idle_since.is_some_and(|start| start.elapsed() < Sweep::INTERVAL) {
            return None;
        }
        sweep.idle_since = Some(Instant::now());
        Some(sweep.next_key.clone())
    }

    /// Saves the sweep's position. If the sweep repaired anything, it continues on the next dequeue instead of waiting
    /// for its interval.
    pub(crate) fn end_sweep(&mut self, next_key: String, has_repaired: bool) {
        let idle_since = (!has_repaired).then(Instant::now);
        self.sweep = Sweep { next_key, idle_since };
    }
}

/// The state of the sweep, which cycles through a group's ordering keys and clears stale `is_behind` flags, such as
/// those left by older library versions.
#[derive(Default)]
struct Sweep {
    next_key: String,
    idle_since: Option<Instant>,
}

impl Sweep {
    const INTERVAL: Duration = Duration::from_secs(1);
}
