//! [`RejectionLog`], which reports the deliveries that a webhook rejects. Some providers never repeat a delivery, and
//! nobody reads their copy of the response.

use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use axum::http::StatusCode;
use axum::response::Response;
use inbox_core::store::internal::LogThrottle;

use crate::options::has_failed;
use crate::problem::MissingKey;
use crate::response::REPLAYED;

const INTERVAL: Duration = Duration::from_secs(60);

/// Logs each cause once per [`INTERVAL`], so that a frequent one neither floods the log nor hides the others.
#[derive(Default)]
pub(crate) struct RejectionLog(Mutex<HashMap<Cause, LogThrottle>>);

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Cause {
    MissingId,
    Status(StatusCode),
}

impl RejectionLog {
    /// Logs `response` if it rejects a delivery, whether it comes from the layer, an extractor or the handler.
    pub(crate) fn observe(&self, response: &Response) {
        let Some(cause) = cause_of(response) else { return };
        let Some(unlogged) = self.count(cause) else { return };
        match cause {
            Cause::MissingId => tracing::warn!(
                code = "http_webhook_id_missing",
                unlogged,
                help = "Check the function passed to `IdempotencyLayer::webhook`, and redeliver the failed events. For \
                        a subscription challenge, return the challenge as the id; see docs/src/webhooks.md. Logged \
                        once a minute.",
                "rejected a webhook without an event id; its event is lost unless the provider delivers it again"
            ),
            Cause::Status(StatusCode::PAYLOAD_TOO_LARGE) => tracing::warn!(
                code = "http_webhook_too_large",
                unlogged,
                help = "Raise `IdempotencyLayer::max_request_body`, and axum's `DefaultBodyLimit` if you have set it. \
                        Then redeliver the failed events. Logged once a minute.",
                "rejected a webhook because of its size; its event is lost unless the provider delivers it again"
            ),
            Cause::Status(status) => tracing::warn!(
                code = "http_webhook_rejected",
                status = status.as_u16(),
                unlogged,
                help = "Read the response in the provider's delivery log. Unless you meant to reject the event, fix \
                        the cause and redeliver it. Logged once a minute for each status.",
                "rejected or redirected a webhook; its event is lost unless the provider delivers it again"
            ),
        }
    }

    /// Counts a rejection. If it should be logged, returns how many were not logged since the previous line.
    fn count(&self, cause: Cause) -> Option<u64> {
        let mut lines = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        lines.entry(cause).or_default().request(INTERVAL)
    }
}

fn cause_of(response: &Response) -> Option<Cause> {
    let status = response.status();
    let is_duplicate = status == StatusCode::CONFLICT || response.headers().contains_key(REPLAYED);
    // The layer logs the causes of server errors where they occur.
    if !has_failed(response) || status.is_server_error() || is_duplicate {
        return None;
    }
    Some(match response.extensions().get::<MissingKey>() {
        Some(_) => Cause::MissingId,
        None => Cause::Status(status),
    })
}
