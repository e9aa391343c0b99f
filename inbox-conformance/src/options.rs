//! [`Options`] for a run of the suite.

use std::time::Duration;

use crate::Law;

/// Sets which laws run, how thoroughly, and how long each may take.
///
/// ```
/// use std::time::Duration;
/// use inbox_conformance::{Law, Options};
///
/// let options = Options::new().heavy().time_limit(Duration::from_secs(300)).only([Law::Once, Law::Isolation]);
/// # let _ = options;
/// ```
#[derive(Debug, Clone)]
#[must_use]
pub struct Options {
    pub(crate) time_limit: Duration,
    pub(crate) heavy: bool,
    only: Vec<Law>,
    backlogs: Option<(usize, usize)>,
}

impl Options {
    /// The environment variable that turns on the [heavy](Self::heavy) suite, unless its value is empty or `0`.
    pub const HEAVY: &'static str = "INBOX_CONFORMANCE_HEAVY";

    /// Runs all laws, with a time limit of one minute each. Most laws take much less than a second. Then measures the
    /// time per message with [backlogs](Self::backlogs) of 100 and 10,000 messages.
    pub const fn new() -> Self {
        Self {
            time_limit: Duration::from_secs(60),
            heavy: false,
            only: Vec::new(),
            backlogs: Some((100, 10_000)),
        }
    }

    /// Returns the default options, with [`heavy`](Self::heavy) if the environment variable [`HEAVY`](Self::HEAVY) is
    /// set.
    pub fn from_environment() -> Self {
        match std::env::var(Self::HEAVY) {
            Ok(value) if !value.is_empty() && value != "0" => Self::new().heavy(),
            _ => Self::new(),
        }
    }

    /// Runs many more consumers, messages and rounds, to find rare races. Sets the time limit to ten minutes per law.
    pub const fn heavy(mut self) -> Self {
        self.heavy = true;
        self.time_limit = Duration::from_secs(600);
        self
    }

    /// Sets how long a law may run before it fails. After the same time, the suite gives up measuring. Laws with many
    /// steps, such as `races` and `model`, get four or ten times as long.
    pub const fn time_limit(mut self, limit: Duration) -> Self {
        self.time_limit = limit;
        self
    }

    /// Runs only these laws, and measures no times. If `laws` is empty, runs all laws.
    pub fn only(mut self, laws: impl IntoIterator<Item = Law>) -> Self {
        self.only = laws.into_iter().collect();
        self
    }

    /// Sets with how many messages in the store the suite measures the [time per message](crate::Timing). Each backlog
    /// has at least one message, and the large one at least as many as the small one.
    pub fn backlogs(mut self, small: usize, large: usize) -> Self {
        let small = small.max(1);
        self.backlogs = Some((small, large.max(small)));
        self
    }

    /// Measures no times.
    pub const fn without_timings(mut self) -> Self {
        self.backlogs = None;
        self
    }

    /// Returns the small and the large backlog, if times are measured.
    pub(crate) fn measured_backlogs(&self) -> Option<(usize, usize)> {
        self.backlogs.filter(|_| self.only.is_empty())
    }

    pub(crate) fn includes(&self, law: Law) -> bool {
        self.only.is_empty() || self.only.contains(&law)
    }
}

impl Default for Options {
    fn default() -> Self {
        Self::new()
    }
}
