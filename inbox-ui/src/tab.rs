//! [`Tab`], which selects the pending messages that the group page lists.

use inbox_core::{PendingMessage, PendingState};

/// A tab on the group page, listing the messages in one state. Waiting messages that are scheduled for later get a tab
/// of their own, so that an operator who retries all waiting messages does not run them early.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Tab {
    State(PendingState),
    Scheduled,
}

impl Tab {
    pub(crate) const DEAD: Self = Self::State(PendingState::Dead);
    pub(crate) const WAITING: Self = Self::State(PendingState::Waiting);

    /// All tabs, the most important one first.
    pub(crate) const ALL: [Self; 6] = [
        Self::DEAD,
        Self::WAITING,
        Self::Scheduled,
        Self::State(PendingState::Running),
        Self::State(PendingState::Leased),
        Self::State(PendingState::Discarded),
    ];

    pub(crate) fn of(message: &PendingMessage) -> Self {
        if message.is_scheduled() {
            Self::Scheduled
        } else {
            Self::State(message.state)
        }
    }

    pub(crate) const fn state(self) -> PendingState {
        match self {
            Self::State(state) => state,
            Self::Scheduled => PendingState::Waiting,
        }
    }

    /// Returns whether the tab is shown even when empty. The other tabs are hidden when empty, because most groups
    /// never use them.
    pub(crate) const fn is_always_shown(self) -> bool {
        matches!(
            self,
            Self::State(PendingState::Dead | PendingState::Waiting | PendingState::Running)
        )
    }

    pub(crate) const fn label(self) -> &'static str {
        match self {
            Self::State(PendingState::Dead) => "Dead",
            Self::State(PendingState::Discarded) => "Discarded",
            Self::State(PendingState::Waiting) => "Waiting",
            Self::State(PendingState::Running) => "Running",
            Self::State(PendingState::Leased) => "Leased",
            Self::Scheduled => "Scheduled",
        }
    }
}
