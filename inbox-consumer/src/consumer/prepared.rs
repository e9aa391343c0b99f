//! [`Prepared`] and [`Routed`]: consumers that only wait for their `run`.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use inbox_core::{BoxError, Message, Result, Transactions};

use super::Consumer;
use crate::broker::Broker;
use crate::counts::ConsumerCounts;
use crate::handler::closures::{self, AnyError, ClosureWithStep};
use crate::handler::erased::{self, Workers};
use crate::handler::step_results::StepResults;
use crate::routes::Routes;
use crate::store::AnyTx;

/// A [`Consumer`] with a step before the transaction.
#[derive(Debug)]
#[must_use = "a consumer does nothing until it runs"]
pub struct Prepared<B, S, P> {
    pub(super) consumer: Consumer<B, S>,
    pub(super) step: P,
}

impl<B: Broker, S: Transactions, P> Prepared<B, S, P> {
    /// Runs the step under a lease, so that only one consumer at a time runs it for a message. Use this for effects
    /// outside the database, such as payments.
    ///
    /// The consumer renews the lease while the step runs. If the process is frozen or the store is unavailable for
    /// longer than `lease`, the lease is lost, and the step is cancelled. If a process crashes, other consumers can
    /// process its messages after `lease`.
    ///
    /// The store first takes each message over from the broker. The consumers of the group then take the messages from
    /// the store.
    ///
    /// The step can still run **more than once** if the process crashes before the commit. So pass the message's
    /// [`id`](Message::id) to the payment service as an idempotency key. If the service can reject calls from consumers
    /// that have lost their lease, also pass the fencing [`token`](Message::token).
    ///
    /// This requires a store that keeps [pending messages](inbox_core::Pending).
    pub fn leased(mut self, lease: Duration) -> Self {
        self.consumer.options.lease_steps(lease);
        self
    }

    /// Runs the consumer like [`Consumer::run`], with a handler `async |tx, message, prepared| { .. }`.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Consumer::run`].
    pub async fn run<H, T, E, F>(self, handler: H) -> Result<ConsumerCounts>
    where
        P: AsyncFnOnce(&Message) -> Result<T, F> + Clone,
        H: AsyncFnOnce(&mut S::Tx, &Message, &T) -> Result<(), E> + Clone,
        E: Into<BoxError> + 'static,
        F: Into<BoxError> + 'static,
    {
        let Self { consumer, step } = self;
        let step = async |message: &Message| step.clone()(message).await.map_err(AnyError::new);
        let handler = async |tx: &mut AnyTx, message: &Message, prepared: &T| {
            handler.clone()(tx.get(), message, prepared)
                .await
                .map_err(AnyError::new)
        };
        let application = ClosureWithStep {
            step,
            handler,
            results: StepResults::new(),
        };
        let engine = consumer.start()?;
        tokio::select! {
            biased;
            never = application.results.keep_dropping() => match never {},
            ended = closures::run(engine, &application) => ended,
        }
    }
}

/// A [`Consumer`] with its [routes](Consumer::routes).
#[must_use = "a consumer does nothing until it runs"]
pub struct Routed<B, S: Transactions, State> {
    pub(super) consumer: Consumer<B, S>,
    pub(super) routes: Routes<S::Tx, State>,
}

impl<B: Broker, S: Transactions, State: Send + Sync + 'static> Routed<B, S, State> {
    /// Runs the consumer like [`Consumer::run`], with all handlers in its task.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Consumer::run_parallel`].
    pub async fn run(self) -> Result<ConsumerCounts> {
        let engine = self.consumer.start_for(&self.routes)?;
        erased::run(engine, erased::single(Arc::new(self.routes)), Workers::InTheCallersTask).await
    }
}

impl<B, S: Transactions, State> fmt::Debug for Routed<B, S, State> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Routed")
            .field("consumer", &self.consumer)
            .field("routes", &self.routes)
            .finish()
    }
}
