//! Runs the handler once for each key.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use axum::extract::Request;
use axum::response::Response;
use inbox_core::for_consumers::meter;
use inbox_core::store::internal::require_durability;
use inbox_core::uuid::Uuid;
use inbox_core::{
    BoxError, ConsumerGroup, Delivery, EarlyEnd, Error, ErrorKind, InFlight, Lease, Outcome, RetryPolicy, Transactions,
};
use tokio::sync::Mutex;
use tokio::time::timeout;

use crate::call::Call;
use crate::handler::{EarlyExit, Handler};
use crate::identity::Identity;
use crate::layer::IdempotencyLayer;
use crate::movable::MovableStore;
use crate::problem;
use crate::reply::{Reply, Undone};
use crate::request::BufferedRequest;
use crate::running::{DetachOnDrop, RunGuard, Stage};
use crate::tx::TxSlot;

/// Marks a request that has already passed through an [`IdempotencyLayer`], so that we can detect nested layers.
#[derive(Clone)]
struct LayerMarker;

impl<S: Transactions> IdempotencyLayer<S> {
    /// Handles a request. While another request with the same key is in flight, retries with exponential backoff until
    /// `options.wait` has elapsed.
    pub(crate) async fn respond<H: Handler>(
        self: Arc<Self>,
        mut request: Request,
        has_optional_key: bool,
        handler: H,
    ) -> Result<Response, EarlyExit<H::Failure>> {
        if request.extensions_mut().insert(LayerMarker).is_some() {
            return Err(problem::two_layers().into());
        }
        let request = Arc::new(BufferedRequest::read(request, has_optional_key, handler, &self.options).await?);
        let (start, mut backoff) = (Instant::now(), Duration::from_millis(10));
        loop {
            let remaining = self.options.wait.saturating_sub(start.elapsed());
            let response = match self.options.running.begin(request.identity.id(), remaining).await {
                None => Err(EarlyExit::InFlight(InFlight::new())),
                Some(run) => DetachOnDrop::new(Arc::clone(&self).attempt(Arc::clone(&request), run)).await,
            };
            let may_wait = start.elapsed() < self.options.wait && !request.is_body_consumed();
            if !may_wait || !matches!(response, Err(EarlyExit::InFlight(_))) {
                return match response {
                    Ok(response) | Err(EarlyExit::Respond(response)) => Self::compare_rest(&request, response).await,
                    other => other,
                };
            }
            tokio::time::sleep(backoff).await;
            backoff = (2 * backoff).min(Duration::from_millis(500));
        }
    }

    /// Rejects unsafe server settings. An application that creates its tables with SQL may never call `setup`.
    async fn check_server(&self) -> Result<(), Error> {
        let limit = self.options.time_limit;
        let checked = timeout(limit, require_durability(self.inbox.store())).await;
        checked.map_err(|_| {
            let message = format!(
                "the store did not answer within the time limit of {limit:?}; check that the database is running, and \
                 that it has free connections"
            );
            Error::new(ErrorKind::TimedOut, message)
        })??;
        self.options.is_server_checked.store(true, Ordering::Relaxed);
        Ok(())
    }

    async fn attempt<H: Handler>(
        self: Arc<Self>,
        request: Arc<BufferedRequest<H>>,
        run: RunGuard,
    ) -> Result<Response, EarlyExit<H::Failure>> {
        if !self.options.is_server_checked.load(Ordering::Relaxed) {
            Box::pin(self.check_server()).await?;
        }
        let (mut delivery, mut may_take_over) = (request.identity.delivery, true);
        // Without a lock, the open transaction would not keep a retry on another instance from starting the handler.
        let needs_reservation =
            request.identity.has_optional_key || (request.identity.has_key && !self.inbox.store().claims_lock());
        let response = loop {
            let response = match self.options.lease {
                None if needs_reservation => Box::pin(self.under_reservation(&request, delivery, &run)).await,
                None => self.in_transaction(&request, delivery, None, &run).await,
                // Box this large future. Otherwise every request would allocate and copy space for it, even without a
                // lease.
                Some(lease) => Box::pin(self.under_lease(&request, delivery, lease, &run)).await,
            };
            match response {
                Err(EarlyExit::Abandoned(successor)) if may_take_over && !request.is_body_consumed() => {
                    (delivery, may_take_over) = (successor, false);
                }
                response => break response,
            }
        };
        let is_stored = |response: &Response| self.should_store(response, &request);
        if response.as_ref().is_ok_and(is_stored) {
            run.set_stage(Stage::Stored);
        }
        response
    }

    /// Runs the handler in a transaction, and commits its changes, the record of the request, and the response
    /// together. `owner` is that of the request's reservation, if it has one.
    pub(crate) async fn in_transaction<H: Handler>(
        self: &Arc<Self>,
        request: &Arc<BufferedRequest<H>>,
        delivery: Delivery,
        owner: Option<Uuid>,
        run: &RunGuard,
    ) -> Result<Response, EarlyExit<H::Failure>> {
        let identity = &request.identity;
        let mut inbox = self.inbox.with_store(MovableStore(self.inbox.clone()));
        if request.is_large {
            inbox = inbox.with_retry(RetryPolicy::never()); // the body can be sent only once
        }
        // The call lives outside the closure, so that the inbox does not drop it on a timeout.
        let call = Mutex::new(None);
        let run_handler = async |tx: &mut Option<S::Tx>| {
            run.set_stage(Stage::Handling);
            self.run_handler(tx, request, &mut *call.lock().await).await
        };
        let outcome = inbox.process_uncounted(delivery, run_handler).await;
        match (&outcome, call.into_inner()) {
            (Ok(Outcome::Processed(())), Some(call)) => {
                meter::message(self.inbox.group(), outcome.as_ref());
                return Ok(call.finish().await.map_err(EarlyExit::Fail)?.response);
            }
            (Err(_), Some(call)) => {
                // Withdraw the transaction before the check, so that the handler cannot take it afterward.
                let tx = call.slot.take();
                if !call.slot.is_used() {
                    let owner = owner.unwrap_or_else(Uuid::new_v4);
                    return Box::pin(self.after_transaction(call, tx, identity, delivery, owner)).await;
                }
            }
            _ => {}
        }
        match self.resolve_outcome(outcome, identity).await {
            Ok(Outcome::InFlight(in_flight)) => Err(EarlyExit::InFlight(in_flight)),
            Ok(_) => self.stored_response(identity).await,
            Err(error) => Box::pin(self.after_rollback(error, identity, delivery)).await,
        }
    }

    /// Runs the handler with the transaction and stores a successful response in that transaction. After an error
    /// response, returns an error, which triggers a rollback.
    ///
    /// `latest` keeps a call that has not taken `Tx` across attempts, so that its handler runs only once.
    async fn run_handler<H: Handler>(
        self: &Arc<Self>,
        tx: &mut Option<S::Tx>,
        request: &Arc<BufferedRequest<H>>,
        latest: &mut Option<Call<S, H::Failure>>,
    ) -> Result<(), BoxError> {
        latest.take_if(|call| call.slot.is_used());
        let call = latest.get_or_insert_with(|| self.new_call(request));
        let slot = call.slot.clone();
        slot.put(tx.take());
        let success = call.run().await;
        *tx = slot.take();
        if let Some(Reply { answer, .. }) = success {
            // `tx` is `None` if the handler did not give the transaction back, for example because it moved `Tx` into a
            // task. We need no error here, because committing a `None` transaction fails.
            if let (Some(tx), Some(answer)) = (tx, answer) {
                self.inbox.write_answer(tx, request.identity.id(), answer).await?;
            }
            return Ok(());
        }
        Err(match latest.take_if(|call| call.slot.is_used()) {
            Some(failed) => Undone::boxed(failed.finish().await),
            // Withhold the cause, because the inbox would retry a transient one.
            None => "a handler without `Tx` failed".into(),
        })
    }

    fn new_call<H: Handler>(self: &Arc<Self>, request: &Arc<BufferedRequest<H>>) -> Call<S, H::Failure> {
        let (layer, request, slot) = (Arc::clone(self), Arc::clone(request), TxSlot::<S>::new());
        Call::new(
            slot.clone(),
            Box::pin(async move {
                let response = request.send(slot.clone()).await;
                layer.read_reply(response, &request, slot.is_used()).await
            }),
        )
    }

    /// Builds the response of a handler that has not taken `Tx`, after the handler or its transaction has failed, or
    /// the transaction has timed out.
    async fn after_transaction<E: Send + 'static>(
        &self,
        mut call: Call<S, E>,
        tx: Option<S::Tx>,
        identity: &Identity,
        delivery: Delivery,
        owner: Uuid,
    ) -> Result<Response, EarlyExit<E>> {
        // A handler that failed before the timeout has been rolled back, and needs no reservation.
        if tx.is_none() && call.run().await.is_none() {
            return self.failed_without_tx(call.finish().await, identity, delivery).await;
        }
        let (reply, outcome) = self.finish_without_tx(call, tx, identity, delivery, owner).await;
        self.after_reservation(reply, outcome, identity, delivery).await
    }

    /// Builds the response of a handler that has run under a reservation. `outcome` is that of replacing the
    /// reservation.
    pub(crate) async fn after_reservation<E: Send + 'static>(
        &self,
        reply: Result<Reply, E>,
        outcome: Result<Outcome<()>, Error>,
        identity: &Identity,
        delivery: Delivery,
    ) -> Result<Response, EarlyExit<E>> {
        match reply {
            Ok(reply) if reply.answer.is_some() => {
                meter::message(self.inbox.group(), outcome.as_ref());
                log_if_not_stored(self.inbox.group(), outcome, identity);
                Ok(reply.response)
            }
            // If we failed to release the reservation, it expires.
            reply => self.failed_without_tx(reply, identity, delivery).await,
        }
    }

    async fn failed_without_tx<E: Send + 'static>(
        &self,
        reply: Result<Reply, E>,
        identity: &Identity,
        delivery: Delivery,
    ) -> Result<Response, EarlyExit<E>> {
        let error = self.inbox.handler_error(Undone::boxed(reply));
        meter::message::<()>(self.inbox.group(), Err(&error));
        self.failed_response(error, identity, delivery).await
    }

    /// Runs the handler outside a transaction, then stores the response. While the handler runs, a lease (an expiring
    /// lock in the database) keeps out other requests with the same key.
    async fn under_lease<H: Handler>(
        &self,
        request: &BufferedRequest<H>,
        delivery: Delivery,
        lease: Duration,
        run: &RunGuard,
    ) -> Result<Response, EarlyExit<H::Failure>> {
        let identity = &request.identity;
        let mut response = None;
        let work = async |lease: Lease| {
            run.set_stage(Stage::Handling);
            match self.read_reply(request.send(lease).await, request, false).await {
                Ok(Reply {
                    response: first,
                    answer: Some(answer),
                }) => {
                    response = Some(first);
                    Ok(answer)
                }
                reply => Err(Undone::boxed(reply)),
            }
        };
        let store = async |tx: &mut S::Tx, answer: &Vec<u8>| self.inbox.write_answer(tx, identity.id(), answer).await;
        let outcome = self.inbox.process_leased_uncounted(delivery, lease, work, store).await;
        let outcome = self.resolve_outcome(outcome, identity).await;
        if let Some(response) = response {
            log_if_not_stored(self.inbox.group(), outcome, identity);
            return Ok(response);
        }
        match outcome {
            Ok(Outcome::InFlight(in_flight)) => Err(EarlyExit::InFlight(in_flight)),
            Ok(_) => self.stored_response(identity).await,
            Err(error) => Box::pin(self.after_rollback(error, identity, delivery)).await,
        }
    }

    /// Builds the response after the handler's transaction was rolled back or its lease was released.
    async fn after_rollback<E: Send + 'static>(
        &self,
        error: Error,
        identity: &Identity,
        delivery: Delivery,
    ) -> Result<Response, EarlyExit<E>> {
        if error.early_end() == Some(EarlyEnd::PartlyRolledBack) && error.downcast_ref::<Undone<E>>().is_some() {
            // Some writes remain, as in a MyISAM table. Log that, but keep the handler's response, because a 500 would
            // make the client repeat them.
            drop(problem::from_error(&error));
        } else if error.is_retryable() || error.kind() == ErrorKind::TransactionEnded {
            return Err(error.into());
        }
        self.failed_response(error, identity, delivery).await
    }

    /// Returns the handler's error response if `error` carries one.
    ///
    /// Some error responses, such as a 404, must be replayed to retries. The rollback left no record of the request, so
    /// we store such a response in a new transaction.
    async fn failed_response<E: Send + 'static>(
        &self,
        error: Error,
        identity: &Identity,
        delivery: Delivery,
    ) -> Result<Response, EarlyExit<E>> {
        let reply = error.downcast_ref::<Undone<E>>().and_then(|undone| {
            if undone.cause.is_some() {
                let (group, message_id) = (self.inbox.group(), identity.id());
                tracing::error!(
                    code = "http_handler_failed",
                    %group, %message_id, error = error.details(),
                    help = "Fix the cause in `error`. Effects outside the transaction, such as calls to other \
                            services, were not undone, and repeat if a retry runs the handler again.",
                    "an HTTP handler failed; any writes through the inbox's transaction were rolled back"
                );
            }
            undone.reply.take()
        });
        let Some(reply) = reply else {
            return Err(error.into());
        };
        let Reply { response, answer } = reply.map_err(EarlyExit::Fail)?;
        let Some(answer) = answer else {
            return Ok(response);
        };
        let outcome = self.claim_with_answer(identity, delivery, &answer).await;
        match self.resolve_outcome(outcome, identity).await? {
            Outcome::Processed(()) => Ok(response),
            // Between our rollback and this transaction, another request with the same key committed. Return that
            // request's response instead of ours.
            Outcome::Duplicate(_) => self.stored_response(identity).await,
            Outcome::InFlight(in_flight) => Err(EarlyExit::InFlight(in_flight)),
        }
    }

    /// Claims `delivery`, and stores `answer` for the request in the same transaction.
    pub(crate) async fn claim_with_answer(
        &self,
        identity: &Identity,
        delivery: Delivery,
        answer: &[u8],
    ) -> Result<Outcome<()>, Error> {
        let store = async |tx: &mut S::Tx| Ok::<_, BoxError>(self.inbox.write_answer(tx, identity.id(), answer).await?);
        self.inbox.process_uncounted(delivery, store).await
    }
}

/// Logs a failure to store the response of a handler whose effects cannot be undone.
///
/// The client gets that response anyway. An error would make the client retry, which would run the handler again.
fn log_if_not_stored(group: &ConsumerGroup, outcome: Result<Outcome<()>, Error>, identity: &Identity) {
    let message_id = identity.id();
    match outcome {
        Err(error) => tracing::error!(
            code = "http_response_not_stored",
            %group, %message_id, error = error.details(),
            help = "The client got its response. Fix the cause in `error`, and check for duplicate calls to \
                    other services.",
            "the handler ran, but its response could not be stored; a client retry could run the handler again"
        ),
        Ok(Outcome::InFlight(_)) => tracing::error!(
            code = "http_lease_lost",
            %group, %message_id,
            help = "The client got its response. Look for a frozen process or a database outage, and check for \
                    duplicate calls to other services.",
            "the request's exclusive claim on its idempotency key expired, so its response was not stored; the \
             handler could run again"
        ),
        Ok(Outcome::Processed(()) | Outcome::Duplicate(_)) => {}
    }
}
