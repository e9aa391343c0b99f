//! [`Probes`]: the readiness and liveness of a service.

use std::fmt::Write;
use std::future::{Ready, ready};
use std::sync::Arc;

use http::StatusCode;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::status::{LiveStatus, Status};

/// The readiness and liveness of a [`Service`](crate::Service), from the [`Status`] of its consumers and relays. A look sends
/// no request to a server.
///
/// With axum, write `.route("/ready", get(probes.readiness()))` and `.route("/live", get(probes.liveness()))`.
#[derive(Debug, Clone)]
pub struct Probes {
    parts: Arc<Mutex<Vec<(String, LiveStatus)>>>,
    shutdown: CancellationToken,
}

impl Probes {
    pub(super) fn new(shutdown: CancellationToken) -> Self {
        Self {
            parts: Arc::default(),
            shutdown,
        }
    }

    pub(super) fn add(&self, name: String, status: LiveStatus) {
        self.parts.lock().push((name, status));
    }

    /// Returns the name and the status of each consumer and relay, such as `consumer billing`.
    pub fn statuses(&self) -> Vec<(String, Status)> {
        self.parts
            .lock()
            .iter()
            .map(|(name, status)| (name.clone(), status.get()))
            .collect()
    }

    /// Returns whether all parts are [ready](Status::is_ready), and the shutdown has not begun.
    pub fn is_ready(&self) -> bool {
        !self.shutdown.is_cancelled() && self.parts.lock().iter().all(|(_, status)| status.get().is_ready())
    }

    /// Returns whether all parts are [alive](Status::is_alive), or have stopped in the shutdown.
    pub fn is_alive(&self) -> bool {
        let is_fine = |status: Status| status.is_alive() || (status == Status::Stopped && self.shutdown.is_cancelled());
        self.parts.lock().iter().all(|(_, status)| is_fine(status.get()))
    }

    /// Returns a handler for HTTP that answers 200 if the service [is ready](Self::is_ready), and otherwise 503. The text has a
    /// line for each part.
    pub fn readiness(&self) -> impl Fn() -> Ready<(StatusCode, String)> + Clone + Send + Sync + use<> {
        self.handler(Self::is_ready)
    }

    /// Like [`readiness`](Self::readiness), for [`is_alive`](Self::is_alive).
    pub fn liveness(&self) -> impl Fn() -> Ready<(StatusCode, String)> + Clone + Send + Sync + use<> {
        self.handler(Self::is_alive)
    }

    fn handler(&self, is_fine: fn(&Self) -> bool) -> impl Fn() -> Ready<(StatusCode, String)> + Clone + use<> {
        let probes = self.clone();
        move || {
            let code = if is_fine(&probes) {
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
