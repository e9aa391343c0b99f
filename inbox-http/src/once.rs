//! Runs the handler once for each key, and answers repeated requests with its response.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::extract::Request;
use axum::response::Response;
use inbox_core::{
    Answer, BoxError, Delivery, Error, ErrorKind, InFlight, Lease, MessageId, Outcome, RetryPolicy, Transactions,
};

use crate::handler::{Handler, Stop};
use crate::layer::IdempotencyLayer;
use crate::reply::{Reply, Undone};
use crate::request::Repeatable;
use crate::running::{Run, Stage, Work};
use crate::tx::{MovableStore, Slot};
use crate::{problem, response};

/// Marks a request that has passed an [`IdempotencyLayer`].
#[derive(Clone)]
struct Layered;

impl<S: Transactions> IdempotencyLayer<S> {
    /// Answers a request. While another request with the same key is running, waits as long as the options allow.
    pub(crate) async fn answer<H: Handler>(
        self: Arc<Self>,
        mut request: Request,
        handler: H,
    ) -> Result<Response, Stop<H::Failure>> {
        if request.extensions_mut().insert(Layered).is_some() {
            return Err(problem::two_layers().into());
        }
        let request = Arc::new(Repeatable::read(request, handler, &self.options).await?);
        let (start, mut pause) = (Instant::now(), Duration::from_millis(10));
        loop {
            let left = self.options.wait.saturating_sub(start.elapsed());
            let response = match self.options.running.begin(request.delivery.id(), left).await {
                None => Err(Stop::InFlight(InFlight::new())),
                Some(run) => Work::new(Arc::clone(&self).attempt(Arc::clone(&request), run)).await,
            };
            let may_wait = start.elapsed() < self.options.wait && !request.is_spent();
            if !may_wait || !matches!(response, Err(Stop::InFlight(_))) {
                return response;
            }
            tokio::time::sleep(pause).await;
            pause = (2 * pause).min(Duration::from_millis(500));
        }
    }

    async fn attempt<H: Handler>(
        self: Arc<Self>,
        request: Arc<Repeatable<H>>,
        run: Run,
    ) -> Result<Response, Stop<H::Failure>> {
        let response = match self.options.lease {
            None => self.in_transaction(&request, &run).await,
            Some(lease) => self.under_lease(&request, lease, &run).await,
        };
        if response.as_ref().is_ok_and(|response| self.stores(response.status())) {
            run.reach(Stage::Answered);
        }
        response
    }

    /// Runs the handler in a transaction, and commits its changes, the record of the request, and the response
    /// together.
    async fn in_transaction<H: Handler>(
        &self,
        request: &Repeatable<H>,
        run: &Run,
    ) -> Result<Response, Stop<H::Failure>> {
        let delivery = request.delivery;
        let mut inbox = self.inbox.with_store(MovableStore(self.inbox.clone()));
        if request.is_large {
            inbox = inbox.with_retry(RetryPolicy::never()); // the body can be sent only once
        }
        let handle = async |tx: &mut Option<S::Tx>| {
            run.reach(Stage::Handling);
            let slot = Slot::<S>::new(tx.take());
            let reply = self.read(request.send(slot.clone()).await).await;
            *tx = slot.take();
            match reply {
                Ok(reply) if !reply.is_error() => {
                    if let Some(answer) = &reply.answer {
                        inbox.write_answer(tx, delivery.id(), answer).await?;
                    }
                    Ok(reply.response)
                }
                reply => Err(Undone::because(reply)),
            }
        };
        match inbox.process(delivery, handle).await {
            Ok(Outcome::Processed(response)) => Ok(response),
            Ok(Outcome::Duplicate(_)) => self.stored_response(delivery.id()).await,
            Ok(Outcome::InFlight(in_flight)) => Err(Stop::InFlight(in_flight)),
            Err(error) => self.after_rollback(error, delivery).await,
        }
    }

    /// Runs the handler under a lease. Then stores the response in a transaction.
    async fn under_lease<H: Handler>(
        &self,
        request: &Repeatable<H>,
        lease: Duration,
        run: &Run,
    ) -> Result<Response, Stop<H::Failure>> {
        let delivery = request.delivery;
        let mut response = None;
        let work = async |lease: Lease| {
            run.reach(Stage::Handling);
            match self.read(request.send(lease).await).await {
                Ok(reply) if reply.answer.is_some() || !reply.is_error() => {
                    response = Some(reply.response);
                    Ok(reply.answer)
                }
                reply => Err(Undone::because(reply)),
            }
        };
        let store = async |tx: &mut S::Tx, answer: &Option<Vec<u8>>| match answer {
            Some(answer) => self.inbox.write_answer(tx, delivery.id(), answer).await,
            None => Ok(()),
        };
        let outcome = self.inbox.process_leased(delivery, lease, work, store).await;
        if let Some(response) = response {
            // Return the response even if it could not be stored. After an error, the client would repeat the request,
            // and the handler would run again.
            match outcome {
                Err(error) => tracing::error!(error = format!("{error:#}"), "cannot store a response"),
                Ok(Outcome::InFlight(_)) => tracing::error!(
                    "cannot store a response, because the lease was lost; another request can run the handler again"
                ),
                Ok(Outcome::Processed(()) | Outcome::Duplicate(_)) => {}
            }
            return Ok(response);
        }
        match outcome {
            Ok(Outcome::InFlight(in_flight)) => Err(Stop::InFlight(in_flight)),
            Ok(_) => self.stored_response(delivery.id()).await,
            Err(error) => self.after_rollback(error, delivery).await,
        }
    }

    /// Returns the handler's error response, and stores it if necessary. Its changes were rolled back.
    async fn after_rollback<E: Send + 'static>(&self, error: Error, delivery: Delivery) -> Result<Response, Stop<E>> {
        let reply = match error.downcast_ref::<Undone<E>>() {
            Some(undone) if !error.is_retryable() && error.kind() != ErrorKind::TransactionEnded => {
                if undone.cause.is_some() {
                    tracing::error!(error = format!("{error:#}"), "a request failed");
                }
                undone.reply.take()
            }
            _ => None,
        };
        let Some(reply) = reply else {
            return Err(error.into());
        };
        let Reply { response, answer } = reply.map_err(Stop::Fail)?;
        let Some(answer) = answer else {
            return Ok(response);
        };
        let store = async |_: &mut S::Tx| Ok::<_, BoxError>(answer.clone());
        match self.inbox.process_with_answer(delivery, store).await? {
            Answer::New(_) => Ok(response),
            // In the meantime, another request with this key has succeeded.
            Answer::Repeated(_) | Answer::Missing(_) => self.stored_response(delivery.id()).await,
            Answer::InFlight(in_flight) => Err(Stop::InFlight(in_flight)),
        }
    }

    /// Returns the response to the first request.
    async fn stored_response<E>(&self, id: MessageId) -> Result<Response, Stop<E>> {
        let answer = self.inbox.find_answer(id).await?;
        let response = answer.and_then(response::decode);
        response.ok_or_else(|| problem::response_not_stored().into())
    }
}
