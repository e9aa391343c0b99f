//! Detects duplicate requests and replays the stored response.

use axum::response::Response;
use inbox_core::for_consumers::meter;
use inbox_core::{Error, ErrorKind, InFlight, Outcome, Processed, Result, Transactions};

use crate::handler::EarlyExit;
use crate::identity::Identity;
use crate::layer::IdempotencyLayer;
use crate::reservation::Reservation;
use crate::{problem, response};

impl<S: Transactions> IdempotencyLayer<S> {
    /// Determines a request's final outcome and records it in the metrics.
    ///
    /// The inbox compares a retry with the original request byte for byte, and returns `PayloadMismatch` if they
    /// differ. If only the formatting differs, such as the order of JSON fields, we treat the retry as an ordinary
    /// duplicate.
    pub(crate) async fn resolve_outcome<T>(
        &self,
        outcome: Result<Outcome<T>>,
        identity: &Identity,
    ) -> Result<Outcome<T>> {
        let outcome = match outcome {
            Err(error) if error.kind() == ErrorKind::PayloadMismatch => {
                Box::pin(self.compare_content(identity, error)).await
            }
            outcome => outcome,
        };
        meter::message(self.inbox.group(), outcome.as_ref());
        outcome
    }

    async fn compare_content<T>(&self, identity: &Identity, mismatch: Error) -> Result<Outcome<T>> {
        match self.inbox.find_answer(identity.id()).await? {
            Some(answer) if response::content_fingerprint(&answer) == Some(identity.content) => {
                Ok(Outcome::Duplicate(Processed::new(None, None)))
            }
            _ => Err(mismatch),
        }
    }

    /// Loads the response that was stored for the original request. Fails with a 409 response if none was stored.
    pub(crate) async fn stored_response<E>(&self, identity: &Identity) -> Result<Response, EarlyExit<E>> {
        let answer = self.inbox.find_answer(identity.id()).await?.unwrap_or_default();
        match Reservation::decode(&answer) {
            Some(reservation) if reservation.has_expired() => {
                return Err(EarlyExit::Abandoned(reservation.successor()?));
            }
            Some(_) => return Err(EarlyExit::InFlight(InFlight::new())),
            None => {}
        }
        let response = response::decode(answer).ok_or_else(problem::response_not_stored)?;
        // Do not run the handler instead. An operator may have applied the request by hand since it failed.
        if !self.options.should_store(&response) {
            tracing::warn!(
                code = "http_stored_error_replayed",
                group = %self.inbox.group(), message_id = %identity.id(), status = response.status().as_u16(),
                help = "An earlier version or setting stored this error. Unless someone has applied the request by \
                        hand, run `inbox forget` with `message_id`, and have the sender repeat the request.",
                "a repeated request got a stored error response; its handler does not run until the record is deleted"
            );
        }
        Ok(response)
    }
}
