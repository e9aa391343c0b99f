//! The final builder stages of a consumer: [`Prepared`] if it runs a function before each transaction, and [`Routed`]
//! if it routes messages to several handlers.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use inbox_core::{BoxError, Message, Result, Transactions};

use super::Consumer;
use crate::broker::Broker;
use crate::engine::counts::ConsumerCounts;
use crate::engine::options::StepMode;
use crate::engine::store::AnyTx;
use crate::handler::closures::{self, AnyError, ClosureWithStep};
use crate::handler::erased::{self, Workers};
use crate::handler::routes::Routes;
use crate::handler::step_results::StepResults;

impl<B: Broker, S: Transactions> Consumer<B, S> {
    /// Dispatches each message to the handler of its matching route. All handlers run in the consumer's own task. To
    /// use all CPU cores, pass the routes to [`run_parallel`](Self::run_parallel) instead.
    pub fn routes<State>(self, routes: Routes<S::Tx, State>) -> Routed<B, S, State> {
        Routed { consumer: self, routes }
    }

    /// Adds a *step*: a function that runs before the transaction opens. Use it for slow work, such as computations or
    /// calls to other services.
    ///
    /// The handler receives the step's result. The step runs again in each attempt. It waits for earlier messages with
    /// its ordering key, and does not run for a duplicate of a committed message. Only a [lease](Prepared::leased)
    /// keeps it from running for two duplicates that arrive at the same time.
    ///
    /// ```
    /// # use inbox_consumer::{Consumer, MemoryBroker};
    /// # use inbox_core::{BoxError, Inbox, MemoryInbox};
    /// # async fn price(item: &[u8]) -> Result<u64, BoxError> { Ok(250) }
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> inbox_core::Result<()> {
    /// # let (broker, inbox) = (MemoryBroker::new(), Inbox::new(MemoryInbox::with_state(0), "billing")?);
    /// # broker.publish("orders", "order-17", "pen");
    /// # let drained = broker.clone();
    /// Consumer::new(broker, inbox)
    /// #   .until(async move { drained.drained().await })
    ///     .prepare(async |message| price(&message.payload).await)
    ///     .run(async |tx, _message, &cents| {
    ///         tx.apply(move |total| *total += cents);
    ///         Ok::<_, BoxError>(())
    ///     })
    ///     .await?;
    /// # Ok(()) }
    /// ```
    pub fn prepare<P, T, E>(mut self, step: P) -> Prepared<B, S, P>
    where
        P: AsyncFnOnce(&Message) -> Result<T, E> + Clone,
        E: Into<BoxError> + 'static,
    {
        self.options.step = StepMode::Plain;
        Prepared { consumer: self, step }
    }
}

/// A [`Consumer`] with a *step*: a function that runs before the transaction. See [`Consumer::prepare`].
#[derive(Debug)]
#[must_use = "a consumer does nothing until it runs"]
pub struct Prepared<B, S, P> {
    consumer: Consumer<B, S>,
    step: P,
}

impl<B: Broker, S: Transactions, P> Prepared<B, S, P> {
    /// Runs the step (the function passed to [`prepare`](Consumer::prepare)) under a lease, so that only one consumer
    /// at a time runs it for a message. Use this for effects outside the database, such as payments.
    ///
    /// Each message first moves from the broker to the store. Any consumer of the group can then lease it from there.
    ///
    /// The consumer renews the lease while the step runs. If the process is frozen or the store is unavailable for
    /// longer than `lease`, the lease is lost and the step is cancelled. If a process crashes, other consumers can take
    /// over its messages once its leases expire, after a further delay of up to a third of `lease`.
    ///
    /// The step can still run **more than once** if the process crashes before the commit, so pass the message's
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
            never = application.results.drop_loop() => match never {},
            ended = closures::run(engine, &application) => ended,
        }
    }
}

/// A [`Consumer`] with its [routes](Consumer::routes).
#[must_use = "a consumer does nothing until it runs"]
pub struct Routed<B, S: Transactions, State> {
    consumer: Consumer<B, S>,
    routes: Routes<S::Tx, State>,
}

impl<B: Broker, S: Transactions, State: Send + Sync + 'static> Routed<B, S, State> {
    /// Runs the consumer like [`Consumer::run`]. All handlers run in the task that awaits this call.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Consumer::run_parallel`].
    pub async fn run(self) -> Result<ConsumerCounts> {
        let engine = self.consumer.start_for(&self.routes)?;
        erased::run(engine, erased::single(Arc::new(self.routes)), Workers::Inline).await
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
