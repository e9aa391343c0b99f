//! What a store remembers about the pending messages of a group between calls. None of it affects correctness.

use std::mem;
use std::time::{Duration, Instant};

use inbox_core::{PendingMessage, PendingState};

/// The result of a cheap look at a group.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct QueueProbe {
    /// The state of the messages to take next, if any may be due.
    pub(crate) due: Option<PendingState>,
    /// Whether a waiting or running message has an ordering key.
    pub(crate) has_keys: bool,
}

/// What has come before a take.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum TakeTrigger {
    #[default]
    Poll,
    Notification,
}

#[derive(Default)]
pub(crate) struct Backlog {
    /// Since when takes have done without a glance.
    busy_since: Option<Instant>,
    /// As of the last glance.
    has_keys: bool,
    /// Whether takes have only got single messages without keys after wake-ups, since one has found nothing.
    pub(super) is_idle: bool,
    /// Whether the last take after a wake-up has got a message without a key. In a fleet, most get nothing.
    trusts_notifications: bool,
    next_trigger: TakeTrigger,
    sweep: Sweep,
}

impl Backlog {
    pub(crate) const fn note_notification(&mut self) {
        self.next_trigger = TakeTrigger::Notification;
    }

    /// A wake-up counts only for one take.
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

    /// Returns what the next take can assume, or `None` if it should begin with a glance.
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

    /// Notes whether the next take is likely to find a message.
    pub(crate) fn set_busy(&mut self, is_busy: bool) {
        self.busy_since = is_busy.then(|| self.busy_since.unwrap_or_else(Instant::now));
    }

    /// Returns the key to start with, if it is time for a sweep.
    pub(crate) fn start_sweep(&mut self) -> Option<String> {
        let sweep = &mut self.sweep;
        if sweep.idle_since.is_some_and(|start| start.elapsed() < Sweep::INTERVAL) {
            return None;
        }
        sweep.idle_since = Some(Instant::now());
        Some(sweep.next_key.clone())
    }

    /// A sweep that has repaired something continues with the next take.
    pub(crate) fn end_sweep(&mut self, next_key: String, has_repaired: bool) {
        let idle_since = (!has_repaired).then(Instant::now);
        self.sweep = Sweep { next_key, idle_since };
    }
}

/// The position of the sweep, which visits the ordering keys of a group in a circle to repair the hints of older versions.
#[derive(Default)]
struct Sweep {
    next_key: String,
    idle_since: Option<Instant>,
}

impl Sweep {
    const INTERVAL: Duration = Duration::from_secs(1);
}
