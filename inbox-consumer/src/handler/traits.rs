//! [`Handler`] and [`BatchHandler`].

use std::future::ready;

use inbox_core::{BoxError, Message};

use super::plan::Plan;
use crate::engine::job::Stepped;

/// A handler that can run on any thread. See [`Consumer::run_parallel`](crate::Consumer::run_parallel).
///
/// This is a trait because Rust cannot require that the future of an async closure is `Send`. [`Routes`](crate::Routes)
/// implement it, and [`handler_fn`](crate::handler_fn) turns an `async fn` into a handler.
///
/// A handler of your own cannot wrap routes. Use [`Routes::around_with`](crate::Routes::around_with) instead.
///
/// ```
/// use inbox_consumer::{Consumer, Handler, MemoryBroker};
/// use inbox_core::{BoxError, Inbox, MemoryInbox, MemoryTx, Message};
///
/// struct Billing;
///
/// impl Handler<MemoryTx<u64>> for Billing {
///     type Error = BoxError;
///
///     async fn handle(&self, tx: &mut MemoryTx<u64>, message: &Message) -> Result<(), BoxError> {
///         let cents: u64 = std::str::from_utf8(&message.payload)?.parse()?;
///         tx.apply(move |total| *total += cents);
///         Ok(())
///     }
/// }
///
/// # #[tokio::main] async fn main() -> inbox_core::Result<()> {
/// # let (broker, inbox) = (MemoryBroker::new(), Inbox::new(MemoryInbox::with_state(0), "billing")?);
/// # broker.publish("orders", "order-17", "250");
/// # let drained = broker.clone();
/// # let shutdown = async move { drained.drained().await };
/// Consumer::new(broker, inbox).concurrency(8).until(shutdown).run_parallel(Billing).await?;
/// # Ok(()) }
/// ```
#[diagnostic::on_unimplemented(
    message = "this is not a `Handler` for the transactions of this store",
    label = "expected `Routes`, `handler_fn(function)`, or a type that implements `Handler<{Tx}>`",
    note = "wrap an `async fn(&mut Tx, &Message)` in `handler_fn`, or pass a closure to `Consumer::run`",
    note = "routes must take the transaction of the consumer's store, which is `{Tx}`"
)]
pub trait Handler<Tx>: Send + Sync + 'static {
    /// The error of a failed attempt.
    type Error: Into<BoxError> + 'static;

    /// Writes the effects of a message through `tx`. Must not commit or roll back. The consumer drops the future when
    /// the [handler timeout](crate::Consumer::handler_timeout) expires.
    ///
    /// # Errors
    ///
    /// After an error, the consumer rolls back and retries the message later.
    fn handle(&self, tx: &mut Tx, message: &Message) -> impl Future<Output = Result<(), Self::Error>> + Send;

    /// Lets `Routes` pass its settings, such as ordering keys and rate limits, to the consumer. Fails if the routes are
    /// misconfigured. Other handlers keep the defaults of all `route_*` methods.
    #[doc(hidden)]
    fn route_plan(&self) -> inbox_core::Result<Plan> {
        Ok(Plan::default())
    }

    /// Runs the matching route's step, the optional function that runs before the transaction.
    #[doc(hidden)]
    fn route_step(&self, _: &Message) -> impl Future<Output = Result<Stepped, BoxError>> + Send {
        ready(Ok(Stepped::default()))
    }

    /// Runs the matching route's handler in `tx`, passing it the result of `route_step`.
    #[doc(hidden)]
    fn route_handle(
        &self,
        tx: &mut Tx,
        message: &Message,
        _: &Stepped,
    ) -> impl Future<Output = Result<(), Self::Error>> + Send {
        self.handle(tx, message)
    }
}

/// Like [`Handler`], for whole batches. See [`Consumer::run_batches_parallel`](crate::Consumer::run_batches_parallel).
#[diagnostic::on_unimplemented(
    message = "this is not a `BatchHandler` for the transactions of this store",
    note = "implement `BatchHandler<{Tx}>` for a type of your own, or pass a function to `Consumer::run_batches`"
)]
pub trait BatchHandler<Tx>: Send + Sync + 'static {
    /// The error of a failed batch.
    type Error: Into<BoxError> + 'static;

    /// Writes the effects of at least one message through `tx`. Must not commit or roll back.
    ///
    /// # Errors
    ///
    /// Return [`FailedAt`](inbox_core::FailedAt) to name the messages that failed. After any other error, the consumer
    /// splits the batch to find them.
    fn handle_batch(&self, tx: &mut Tx, messages: &[&Message]) -> impl Future<Output = Result<(), Self::Error>> + Send;
}
