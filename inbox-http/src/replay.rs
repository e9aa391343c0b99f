//! Detects duplicate requests and replays the stored response.

use axum::response::Response;
use inbox_core::for_consumers::meter;
use inbox_core::{Error, ErrorKind, Outcome, Processed, Result, Transactions};

use crate::handler::EarlyExit;
use crate::identity::Identity;
use crate::layer::IdempotencyLayer;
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
        if response::content_fingerprint(&answer).is_some_and(|first| first != identity.content) {
            tracing::warn!(
                code = "http_key_reused",
                group = %self.inbox.group(), message_id = %identity.id(),
                help = "This is expected if a webhook sender changes the body between retries. To reject such \
                        requests, call `IdempotencyLayer::compare_bodies`.",
                "a request reused an idempotency key with a different body; it was not processed, and gets the earlier \
                 response"
            );
        }
        response::decode(answer).ok_or_else(|| problem::response_not_stored().into())
    }
}
