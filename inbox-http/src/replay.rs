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
        let answer = self.inbox.find_answer(identity.id()).await?.unwrap_or_default();
        // A released reservation stands for an error that is not stored, so the client may correct its request.
        let is_released = Reservation::decode(&answer).is_some_and(|reservation| reservation.is_released());
        if (is_released && identity.has_optional_key)
            || response::content_fingerprint(&answer) == Some(identity.content)
        {
            return Ok(Outcome::Duplicate(Processed::new(None, None)));
        }
        Err(mismatch)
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
        // If a corrected request has taken the key over, the record still has the first request's fingerprint.
        let is_other = response::content_fingerprint(&answer).is_some_and(|content| content != identity.content);
        if is_other && identity.has_optional_key && self.options.compares_bodies {
            return Err(problem::key_reused().into());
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
