//! [`Options`] for a run of the suite.

use std::time::Duration;

use crate::Law;

/// Sets which laws (conformance tests) run, how thoroughly, and how long each may take.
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
    /// The environment variable that enables the [heavy](Self::heavy) suite. Any value other than `0` or the empty
    /// string enables it.
    pub const HEAVY: &'static str = "INBOX_CONFORMANCE_HEAVY";

    /// Returns the default options.
    ///
    /// They run all tests with a timeout of one minute each, although most take well under a second. They then measure
    /// per-message latency with [backlogs](Self::backlogs) of 100 and 10,000 messages.
    pub const fn new() -> Self {
        Self {
            time_limit: Duration::from_secs(60),
            heavy: false,
            only: Vec::new(),
            backlogs: Some((100, 10_000)),
        }
    }

    /// Returns the default options, switched to [`heavy`](Self::heavy) if the [`HEAVY`](Self::HEAVY) environment
    /// variable is set.
    pub fn from_environment() -> Self {
        match std::env::var(Self::HEAVY) {
            Ok(value) if !value.is_empty() && value != "0" => Self::new().heavy(),
            _ => Self::new(),
        }
    }

    /// Runs many more consumers, messages and rounds, to find rare races. Also sets each test's timeout to ten minutes.
    pub const fn heavy(mut self) -> Self {
        self.heavy = true;
        self.time_limit = Duration::from_secs(600);
        self
    }

    /// Sets the timeout for each test, and for the latency measurement. Long tests get a multiple of it: for example,
    /// four times for `races` and ten times for `model`.
    pub const fn time_limit(mut self, limit: Duration) -> Self {
        self.time_limit = limit;
        self
    }

    /// Runs only the tests in `laws`, and skips the latency measurement. If `laws` is empty, runs all tests.
    pub fn only(mut self, laws: impl IntoIterator<Item = Law>) -> Self {
        self.only = laws.into_iter().collect();
        self
    }

    /// Sets the two backlog sizes, in messages, at which the suite measures [per-message latency](crate::Timing).
    /// `small` is raised to at least 1, and `large` to at least `small`.
    pub fn backlogs(mut self, small: usize, large: usize) -> Self {
        let small = small.max(1);
        self.backlogs = Some((small, large.max(small)));
        self
    }

    /// Skips the latency measurement.
    pub const fn without_timings(mut self) -> Self {
        self.backlogs = None;
        self
    }

    /// Returns the two queue lengths at which we measure latency, or `None` if that measurement is skipped.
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
