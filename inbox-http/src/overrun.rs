//! Runs a handler under a [`Reservation`]: from the start for a `PUT` or `DELETE` and on a store whose claims take no
//! lock, or after the transaction of a handler without `Tx` has timed out or failed.

use std::panic::{AssertUnwindSafe, resume_unwind};
use std::sync::Arc;
use std::time::Duration;

use axum::response::Response;
use futures_util::FutureExt;
use inbox_core::uuid::Uuid;
use inbox_core::{ConsumerGroup, Delivery, Error, ErrorKind, InFlight, Outcome, Result, Transactions, for_consumers};
use tokio::sync::Notify;
use tokio::time::timeout;

use crate::call::Call;
use crate::handler::{EarlyExit, Handler};
use crate::identity::Identity;
use crate::layer::IdempotencyLayer;
use crate::options::has_failed;
use crate::problem;
use crate::reply::Reply;
use crate::request::BufferedRequest;
use crate::reservation::{LIFETIME, Reservation, lifetime_for};
use crate::running::{RunGuard, Stage};

/// How long a handler can run on after the timeout, unless the timeout itself is longer. A handler that hangs would
/// otherwise hold its key until the process exits.
const MAX_OVERRUN: Duration = Duration::from_secs(10 * 60);

impl<S: Transactions> IdempotencyLayer<S> {
    /// Handles a `PUT` or `DELETE` that has a key, or any request with a key if the store's claims take no lock.
    ///
    /// Only [starting the handler](crate::on_demand) shows whether it takes `Tx`, and by then a handler without `Tx`
    /// may have had its effects. We therefore commit a reservation first, which keeps retries out without a lock.
    pub(crate) async fn under_reservation<H: Handler>(
        self: &Arc<Self>,
        request: &Arc<BufferedRequest<H>>,
        delivery: Delivery,
        run: &RunGuard,
    ) -> Result<Response, EarlyExit<H::Failure>> {
        let (identity, owner) = (&request.identity, Uuid::new_v4());
        let lifetime = if identity.has_optional_key {
            LIFETIME
        } else {
            lifetime_for(self.options.time_limit)
        };
        let reservation = Reservation::new(owner, delivery, lifetime);
        let answer = reservation.encode(identity.content);
        let outcome = self.store_answer(identity, delivery, &answer).await;
        if outcome
            .as_ref()
            .is_err_and(|error| error.kind() == ErrorKind::OutcomeUnknown)
        {
            // The reservation may have committed, although its reply was lost.
            self.release(identity, owner).await;
        }
        if !matches!(outcome, Ok(Outcome::Processed(()))) {
            return match self.resolve_outcome(outcome, identity).await? {
                Outcome::InFlight(in_flight) => Err(EarlyExit::InFlight(in_flight)),
                _ => self.stored_response(identity).await,
            };
        }
        run.set_stage(Stage::Handling);
        let reserved = async {
            if identity.has_optional_key {
                return self.run_on_demand(request, delivery, owner, run).await;
            }
            self.replace_in_transaction(request, reservation.successor(), owner, run)
                .await
        };
        match AssertUnwindSafe(reserved).catch_unwind().await {
            Ok(response) => response,
            Err(panic) => {
                self.release(identity, owner).await;
                resume_unwind(panic)
            }
        }
    }

    /// Starts the handler without a transaction, and starts it over with one if it asks for `Tx`.
    async fn run_on_demand<H: Handler>(
        self: &Arc<Self>,
        request: &Arc<BufferedRequest<H>>,
        delivery: Delivery,
        owner: Uuid,
        run: &RunGuard,
    ) -> Result<Response, EarlyExit<H::Failure>> {
        let identity = &request.identity;
        let probe = async {
            Some(match request.probe().await.transpose() {
                Some(response) => self.read_reply(response, request, false).await,
                // A slow upload would keep the transaction open.
                None if request.is_large && !self.options.passes_large_bodies => Ok(Reply::unstored(
                    problem::request_too_large(self.options.max_request_body()),
                )),
                None => return None,
            })
        };
        let reply = self.keep_reserved(identity, owner, async { Some(Ok(())) }, probe).await;
        if let Some(reply) = reply.unwrap_or_else(|| Some(Ok(canceled(self.inbox.group(), identity)))) {
            let (reply, outcome) = self.end_reservation(identity, owner, reply).await;
            return self.after_reservation(reply, outcome, identity, delivery).await;
        }
        let successor = self.replacement(identity, owner).await;
        self.replace_in_transaction(request, successor, owner, run).await
    }

    /// Runs the handler in a transaction that replaces the reservation with the response.
    async fn replace_in_transaction<H: Handler>(
        self: &Arc<Self>,
        request: &Arc<BufferedRequest<H>>,
        successor: Result<Delivery>,
        owner: Uuid,
        run: &RunGuard,
    ) -> Result<Response, EarlyExit<H::Failure>> {
        let response = match successor {
            Ok(successor) => Box::pin(self.in_transaction(request, successor, Some(owner), run)).await,
            Err(error) => Err(error.into()),
        };
        if response.as_ref().ok().is_none_or(has_failed) {
            self.release(&request.identity, owner).await;
        }
        response
    }

    /// Lets the next retry run, if `owner` still has the reservation. If we fail to release it, it expires.
    async fn release(&self, identity: &Identity, owner: Uuid) {
        let stored = self.inbox.find_answer(identity.id()).await.ok().flatten();
        let reservation = stored.as_deref().and_then(Reservation::decode);
        let own = reservation.filter(|reservation| reservation.owner == owner && !reservation.is_released());
        if let Some(Ok(successor)) = own.map(|own| own.successor()) {
            let released = Reservation::released(owner, successor).encode(identity.content);
            let _ = self.claim_with_answer(identity, successor, &released).await;
        }
    }

    /// Lets the handler finish under a [`Reservation`]. Returns its result, and the outcome of replacing the
    /// reservation: with the response if that should be stored, and otherwise with a released reservation.
    ///
    /// `tx` is the request's transaction if it is still open. It contains only the claim of `delivery`, and we commit
    /// it to free the connection and its locks.
    pub(crate) async fn finish_without_tx<E>(
        &self,
        call: Call<S, E>,
        tx: Option<S::Tx>,
        identity: &Identity,
        delivery: Delivery,
        owner: Uuid,
    ) -> (Result<Reply, E>, Result<Outcome<()>>) {
        let reserve = async {
            // The lifetime counts from the claim, which was made before the timeout.
            let lifetime = LIFETIME.saturating_add(self.options.time_limit);
            let reservation = Reservation::new(owner, delivery, lifetime).encode(identity.content);
            Some(self.commit_answer(tx?, identity, &reservation).await)
        };
        let reply = self.keep_reserved(identity, owner, reserve, call.finish()).await;
        let reply = reply.unwrap_or_else(|| Ok(canceled(self.inbox.group(), identity)));
        self.end_reservation(identity, owner, reply).await
    }

    /// Runs `handler`, and meanwhile renews the reservation that `reserve` has tried to store, if any. Returns `None`
    /// if the handler was canceled.
    async fn keep_reserved<T>(
        &self,
        identity: &Identity,
        owner: Uuid,
        reserve: impl Future<Output = Option<Result<()>>>,
        handler: impl Future<Output = T>,
    ) -> Option<T> {
        let finished = Notify::new();
        let handle = async {
            let output = timeout(MAX_OVERRUN.max(self.options.time_limit), handler).await;
            finished.notify_one();
            output.ok()
        };
        // Never cancel a renewal, because its commit could then race with the response's.
        let renew = async {
            let reservation = |delivery| Reservation::new(owner, delivery, LIFETIME).encode(identity.content);
            let Some(mut reserved) = reserve.await else { return };
            loop {
                let delay = reserved.as_ref().map_or_else(delay_after_failure, |()| LIFETIME / 3);
                if timeout(delay, finished.notified()).await.is_ok() {
                    return;
                }
                reserved = self.replace_answer(identity, owner, reservation).await.map(drop);
            }
        };
        tokio::join!(handle, renew).0
    }

    /// Replaces the reservation with the response if that should be stored, and otherwise releases it.
    async fn end_reservation<E>(
        &self,
        identity: &Identity,
        owner: Uuid,
        reply: Result<Reply, E>,
    ) -> (Result<Reply, E>, Result<Outcome<()>>) {
        let response = reply.as_ref().ok().and_then(|reply| reply.answer.clone());
        let answer =
            |delivery| response.unwrap_or_else(|| Reservation::released(owner, delivery).encode(identity.content));
        let outcome = self.replace_answer(identity, owner, answer).await;
        (reply, outcome)
    }

    async fn commit_answer(&self, mut tx: S::Tx, identity: &Identity, answer: &[u8]) -> Result<()> {
        // The deadline that was set for the handler's statements has passed.
        self.inbox.store().limit_statements(&mut tx, self.options.time_limit);
        for_consumers::answer(&self.inbox, self.inbox.write_answer(&mut tx, identity.id(), answer)).await?;
        for_consumers::commit(&self.inbox, tx).await
    }

    /// Stores the answer that `answer` makes from the claimed delivery. Returns [`Outcome::InFlight`] instead if
    /// another run has taken the key over.
    async fn replace_answer(
        &self,
        identity: &Identity,
        owner: Uuid,
        answer: impl FnOnce(Delivery) -> Vec<u8>,
    ) -> Result<Outcome<()>> {
        let delivery = self.replacement(identity, owner).await?;
        Ok(match self.store_answer(identity, delivery, &answer(delivery)).await? {
            Outcome::Processed(()) => Outcome::Processed(()),
            Outcome::Duplicate(_) | Outcome::InFlight(_) => Outcome::InFlight(InFlight::new()),
        })
    }

    /// Returns the delivery that `owner` must claim in order to store an answer. The claim is a duplicate if another
    /// run has taken the key over.
    async fn replacement(&self, identity: &Identity, owner: Uuid) -> Result<Delivery> {
        let stored = self.inbox.find_answer(identity.id()).await?;
        match stored.as_deref().and_then(Reservation::decode) {
            Some(reservation) if reservation.owner == owner || reservation.has_expired(&self.inbox).await? => {
                reservation.successor()
            }
            _ => Ok(identity.delivery),
        }
    }

    /// Like [`claim_with_answer`](Self::claim_with_answer), but recognizes our own commit in a duplicate.
    async fn store_answer(&self, identity: &Identity, delivery: Delivery, answer: &[u8]) -> Result<Outcome<()>> {
        let id = identity.id();
        let outcome = self.claim_with_answer(identity, delivery, answer).await?;
        // The duplicate can be our own commit, if the connection broke before the store confirmed it.
        if matches!(outcome, Outcome::Duplicate(_)) && self.inbox.find_answer(id).await?.as_deref() == Some(answer) {
            return Ok(Outcome::Processed(()));
        }
        Ok(outcome)
    }
}

/// Logs that a handler was canceled, and returns the reply for its client.
fn canceled(group: &ConsumerGroup, identity: &Identity) -> Reply {
    tracing::error!(
        code = "http_handler_canceled",
        %group, message_id = %identity.id(),
        help = "Check whether the handler's calls to other services took effect, and give those calls a timeout. \
                If the handler needs this long, use `IdempotencyLayer::leased`.",
        "canceled a handler without `Tx` that ran far past the timeout; responding with status 503, and a retry \
         can repeat its effects"
    );
    Reply::unstored(problem::unavailable())
}

fn delay_after_failure(error: &Error) -> Duration {
    tracing::debug!(%error, "cannot reserve the request's key; trying again");
    Duration::from_secs(1)
}
