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

/// Predicts from a group's recent dequeues whether a message is due. If so, the next dequeue can skip the probe, the
/// query that checks for due messages.
#[derive(Default)]
pub(crate) struct Backlog {
    /// Since when we have assumed that messages are due. `None` if the next dequeue must check with a query first.
    busy_since: Option<Instant>,
    /// Whether the last probe found messages with ordering keys.
    has_keys: bool,
    /// Whether messages only trickle in. Becomes true when a dequeue finds nothing. Stays true while each dequeue is
    /// triggered by a notification and gets a single message without an ordering key.
    pub(super) is_idle: bool,
    /// Whether to assume after a notification that a message is due, without checking first. True if the previous
    /// notification got us a message without an ordering key.
    ///
    /// All instances receive each notification, but only one gets the message. For an instance that usually loses this
    /// race, checking first is cheaper.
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

    /// Returns the result to assume instead of running the query that checks for due messages. Returns `None` if the
    /// next dequeue must run that query.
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

    /// Returns the ordering key at which the [`Sweep`] for stuck messages resumes, or `None` if it is too early to
    /// sweep again.
    pub(crate) fn start_sweep(&mut self) -> Option<String> {
        let sweep = &mut self.sweep;
        if sweep.idle_since.is_some_and(|start| start.elapsed() < Sweep::INTERVAL) {
            return None;
        }
        sweep.idle_since = Some(Instant::now());
        Some(sweep.next_key.clone())
    }

    /// Saves the ordering key at which the [`Sweep`] for stuck messages resumes. If the sweep just repaired a message,
    /// it resumes on the next dequeue, and otherwise after [`Sweep::INTERVAL`].
    pub(crate) fn end_sweep(&mut self, next_key: String, has_repaired: bool) {
        let idle_since = (!has_repaired).then(Instant::now);
        self.sweep = Sweep { next_key, idle_since };
    }
}

/// The progress of the sweep, which cycles through a group's ordering keys and repairs stuck messages.
///
/// Dequeues skip messages that are flagged `is_behind`. If a key's first message still has that flag, for example
/// because of an older library version, it is stuck until the sweep clears the flag.
#[derive(Default)]
struct Sweep {
    next_key: String,
    idle_since: Option<Instant>,
}

impl Sweep {
    const INTERVAL: Duration = Duration::from_secs(1);
}
