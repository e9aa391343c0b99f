//! [`Context`]: the fixture and step log of a running broker test.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use inbox_core::{Error, Headers};

use super::fixture::Fixture;

/// How long a test waits for an event that must happen, such as a delivery.
pub(super) const WAIT_TIMEOUT: Duration = Duration::from_secs(90);

/// The delay between two polls or retries.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Why a test ended early.
pub(super) enum Stop {
    Broken(String),
    DoesNotApply(String),
}

pub(super) type Checked<T = ()> = Result<T, Stop>;

impl From<Error> for Stop {
    fn from(error: Error) -> Self {
        Self::Broken(format!("an `ErrorKind::{:?}` error: {error:#}", error.kind()))
    }
}

/// Fails the test with a description of what happened, unless the condition holds.
macro_rules! ensure {
    ($condition:expr, $($got:tt)+) => {
        if !$condition {
            return Err($crate::broker::context::Stop::Broken(format!($($got)+)));
        }
    };
}
pub(super) use ensure;

pub(super) struct Context<F> {
    pub(super) fixture: F,
    log: Mutex<Log>,
}

#[derive(Default)]
pub(super) struct Log {
    pub(super) steps: Vec<String>,
    pub(super) likely_cause: &'static str,
}

impl<F: Fixture> Context<F> {
    pub(super) fn new(fixture: F) -> Self {
        Self {
            fixture,
            log: Mutex::default(),
        }
    }

    pub(super) fn log(&self) -> MutexGuard<'_, Log> {
        self.log.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn step(&self, step: impl Into<String>) {
        self.log().steps.push(step.into());
    }

    /// Sets the likely cause that the report shows if one of the following steps fails.
    pub(super) fn likely_cause(&self, cause: &'static str) {
        self.log().likely_cause = cause;
    }

    /// Publishes messages with these ids, in order.
    pub(super) async fn publish(&self, ids: &[&str]) -> Checked {
        self.step(format!("publish {}", ids.join(", ")));
        for id in ids {
            self.fixture.publish(Some(id), &Headers::new(), id.as_bytes()).await?;
        }
        Ok(())
    }

    pub(super) async fn disconnect(&self) -> Checked {
        self.step("break the connections");
        Ok(self.fixture.disconnect().await?)
    }
}
