//! What a store remembers about the pending messages of a group between calls. None of it affects correctness.

use std::time::{Duration, Instant};

use inbox_core::PendingState;

/// The result of a cheap look at a group.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Glance {
    /// The state of the messages to take next, if any may be due.
    pub(crate) due: Option<PendingState>,
    /// Whether a waiting or running message has an ordering key.
    pub(crate) has_keys: bool,
}

/// What a take will probably find.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Prospect {
    Nothing,
    /// The group was idle, and the server has just told of a new message. The last ones had no ordering key.
    NewMessage,
    /// Any messages.
    Work,
}

/// An older wake-up does not show that the server still answers.
const WAKEUP_EXPIRY: Duration = Duration::from_millis(100);

#[derive(Default)]
#[allow(clippy::struct_excessive_bools, reason = "they are independent")]
pub(crate) struct Backlog {
    /// Since when takes have done without a glance.
    busy_since: Option<Instant>,
    /// As of the last glance.
    has_keys: bool,
    was_due: bool,
    /// As of the last glance that has seen a message.
    uses_keys: bool,
    /// As of the last take that has got a message.
    pub(super) has_standbys: bool,
    woken_at: Option<Instant>,
    sweep: Sweep,
}

impl Backlog {
    /// Returns the prospect of a take that begins now. A wake-up counts only for one.
    pub(crate) fn start_take(&mut self) -> Prospect {
        let is_idle = self.busy_since.is_none() && !self.was_due;
        let Some(woken_at) = self.woken_at.take() else {
            return if is_idle { Prospect::Nothing } else { Prospect::Work };
        };
        if is_idle && !self.uses_keys && !self.has_standbys && woken_at.elapsed() < WAKEUP_EXPIRY {
            return Prospect::NewMessage;
        }
        self.busy_since.get_or_insert(woken_at);
        Prospect::Work
    }

    pub(crate) fn note_wakeup(&mut self) {
        self.woken_at = Some(Instant::now());
    }

    /// Returns what the next take can assume, or `None` if it should begin with a glance.
    pub(crate) fn guess(&self) -> Option<Glance> {
        self.busy_since.filter(|start| start.elapsed() < Sweep::PAUSE)?;
        Some(Glance {
            due: Some(PendingState::Waiting),
            has_keys: self.has_keys,
        })
    }

    pub(crate) fn note_glance(&mut self, glance: Glance) {
        self.busy_since = glance.due.map(|_| Instant::now());
        self.has_keys = glance.has_keys;
        self.was_due = glance.due.is_some();
        if self.was_due || self.has_keys {
            self.uses_keys = self.has_keys;
        }
    }

    /// Notes whether the next take is likely to find a message.
    pub(crate) fn set_busy(&mut self, is_busy: bool) {
        self.busy_since = is_busy.then(|| self.busy_since.unwrap_or_else(Instant::now));
    }

    /// Returns the key to start with, if it is time for a sweep.
    pub(crate) fn start_sweep(&mut self) -> Option<String> {
        let sweep = &mut self.sweep;
        if sweep.rests_since.is_some_and(|start| start.elapsed() < Sweep::PAUSE) {
            return None;
        }
        sweep.rests_since = Some(Instant::now());
        Some(sweep.next_key.clone())
    }

    /// A sweep that has repaired something continues with the next take.
    pub(crate) fn end_sweep(&mut self, next_key: String, has_repaired: bool) {
        let rests_since = (!has_repaired).then(Instant::now);
        self.sweep = Sweep { next_key, rests_since };
    }
}

/// The position of the sweep, which visits the ordering keys of a group in a circle to repair the hints of older versions.
#[derive(Default)]
struct Sweep {
    next_key: String,
    rests_since: Option<Instant>,
}

impl Sweep {
    const PAUSE: Duration = Duration::from_secs(1);
}
