//! [`handler_fn`].

use futures_util::TryFutureExt;
use futures_util::future::BoxFuture;
use inbox_core::{BoxError, Message, boxed};

use super::Handler;

/// Turns an `async fn(&mut Tx, &Message) -> Result<(), E>` into a [`Handler`].
///
/// ```
/// use inbox_consumer::{Consumer, MemoryBroker, handler_fn};
/// use inbox_core::{BoxError, Inbox, MemoryInbox, MemoryTx, Message};
///
/// async fn count(tx: &mut MemoryTx<u64>, _: &Message) -> Result<(), BoxError> {
///     tx.apply(|total| *total += 1);
///     Ok(())
/// }
///
/// # #[tokio::main] async fn main() -> inbox_core::Result<()> {
/// # let (broker, inbox) = (MemoryBroker::new(), Inbox::new(MemoryInbox::with_state(0), "billing")?);
/// Consumer::new(broker, inbox)
/// #   .until(async {})
///     .run_parallel(handler_fn(count))
///     .await?;
/// # Ok(()) }
/// ```
pub fn handler_fn<Tx: Send, F: for<'a> HandlerFn<'a, Tx>>(function: F) -> impl Handler<Tx, Error = BoxError> {
    Function(function)
}

/// An `async fn(&mut Tx, &Message) -> Result<(), E>` whose future is `Send`. See [`handler_fn`].
#[diagnostic::on_unimplemented(
    message = "this function is not a handler",
    note = "write `async fn name(tx: &mut Tx, message: &Message) -> Result<(), BoxError>`, with your store's transaction"
)]
pub trait HandlerFn<'a, Tx>: Send + Sync + 'static {
    #[doc(hidden)]
    fn start(&self, tx: &'a mut Tx, message: &'a Message) -> BoxFuture<'a, Result<(), BoxError>>;
}

#[diagnostic::do_not_recommend]
impl<'a, Tx: 'a, F, R, E> HandlerFn<'a, Tx> for F
where
    F: Fn(&'a mut Tx, &'a Message) -> R + Send + Sync + 'static,
    R: Future<Output = Result<(), E>> + Send + 'a,
    E: Into<BoxError> + 'static,
{
    fn start(&self, tx: &'a mut Tx, message: &'a Message) -> BoxFuture<'a, Result<(), BoxError>> {
        Box::pin(self(tx, message).map_err(boxed))
    }
}

struct Function<F>(F);

impl<Tx: Send, F: for<'a> HandlerFn<'a, Tx>> Handler<Tx> for Function<F> {
    type Error = BoxError;

    async fn handle(&self, tx: &mut Tx, message: &Message) -> Result<(), BoxError> {
        self.0.start(tx, message).await
    }
}
