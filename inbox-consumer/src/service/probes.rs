//! [`Probes`]: the readiness and liveness of a service.

use std::fmt::{self, Write};
use std::future::{Ready, ready};
use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::engine::status::{LiveStatus, Status};

/// A readiness rule: returns whether the consumer or relay with this name and status counts as ready.
type Rule = dyn Fn(&str, Status) -> bool + Send + Sync;

/// Readiness and liveness probes for a [`Service`](crate::Service), based on the [`Status`] of its consumers and
/// relays. Checking a probe sends no request to the database or broker.
///
/// With axum, write `.route("/ready", get(probes.readiness()))` and `.route("/live", get(probes.liveness()))`.
#[derive(Clone)]
pub struct Probes {
    parts: Arc<Mutex<Vec<(String, LiveStatus)>>>,
    pub(super) shutdown: CancellationToken,
    is_ready: Arc<Rule>,
}

impl Probes {
    pub(super) fn new(shutdown: CancellationToken) -> Self {
        Self {
            parts: Arc::default(),
            shutdown,
            is_ready: Arc::new(|_, status| status.is_ready()),
        }
    }

    pub(super) fn add(&self, name: String, status: LiveStatus) {
        self.parts.lock().push((name, status));
    }

    pub(super) fn max_shutdown_timeout(&self) -> Duration {
        let parts = self.parts.lock();
        let timeouts = parts.iter().map(|(_, status)| status.shutdown_timeout());
        timeouts.max().unwrap_or_default()
    }

    pub(super) fn has_running_handler(&self) -> bool {
        self.parts.lock().iter().any(|(_, status)| status.has_calls())
    }

    /// Returns probes that use your own readiness rule instead of [`Status::is_ready`].
    ///
    /// The service is ready if shutdown has not begun and `rule` accepts the [name and status](Self::statuses) of every
    /// consumer and relay. Liveness is unaffected.
    ///
    /// A server that only writes to the database and its outbox can take requests while the broker is down:
    ///
    /// ```
    /// use inbox_consumer::{Service, Status};
    ///
    /// let service = Service::new();
    /// let probes = service.probes().ready_if(|_, status| status.is_ready() || status == Status::BrokerUnavailable);
    /// ```
    #[must_use = "the rule holds only for the returned probes"]
    pub fn ready_if(&self, rule: impl Fn(&str, Status) -> bool + Send + Sync + 'static) -> Self {
        Self {
            is_ready: Arc::new(rule),
            ..self.clone()
        }
    }

    /// Returns the name and the status of each consumer and relay, such as `consumer billing`.
    pub fn statuses(&self) -> Vec<(String, Status)> {
        self.parts
            .lock()
            .iter()
            .map(|(name, status)| (name.clone(), status.get()))
            .collect()
    }

    /// Returns whether the shutdown has not begun and every consumer and relay is [ready](Status::is_ready). If you
    /// have set [your own rule](Self::ready_if), that rule decides which of them are ready.
    pub fn is_ready(&self) -> bool {
        !self.shutdown.is_cancelled()
            && self
                .statuses()
                .iter()
                .all(|(name, status)| (self.is_ready)(name, *status))
    }

    /// Returns whether every consumer and relay is [alive](Status::is_alive), or has stopped as part of the shutdown.
    pub fn is_alive(&self) -> bool {
        let is_healthy =
            |status: Status| status.is_alive() || (status == Status::Stopped && self.shutdown.is_cancelled());
        self.parts.lock().iter().all(|(_, status)| is_healthy(status.get()))
    }

    /// Returns an HTTP handler that responds with 200 if the service [is ready](Self::is_ready), and 503 otherwise. The
    /// body has one status line per consumer and relay.
    pub fn readiness(&self) -> impl Fn() -> Ready<(StatusCode, String)> + Clone + Send + Sync + use<> {
        self.handler(Self::is_ready)
    }

    /// Like [`readiness`](Self::readiness), for [`is_alive`](Self::is_alive).
    pub fn liveness(&self) -> impl Fn() -> Ready<(StatusCode, String)> + Clone + Send + Sync + use<> {
        self.handler(Self::is_alive)
    }

    fn handler(&self, is_healthy: fn(&Self) -> bool) -> impl Fn() -> Ready<(StatusCode, String)> + Clone + use<> {
        let probes = self.clone();
        move || {
            let code = if is_healthy(&probes) {
                StatusCode::OK
            } else {
                StatusCode::SERVICE_UNAVAILABLE
            };
            let mut text = String::new();
            for (name, status) in probes.statuses() {
                let _ = writeln!(text, "{name}: {status}");
            }
            ready((code, text))
        }
    }
}

impl fmt::Debug for Probes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.statuses()).finish()
    }
}
