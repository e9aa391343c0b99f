//! [`Application`]: the one form in which workers call closures and handlers.

use futures_util::TryFutureExt;
use inbox_core::{BoxError, Message, boxed};

use super::plan::Stepped;
use super::{BatchHandler, Handler};

/// The application's code. Its futures are `Send` if those of the closures are.
pub(crate) trait Application<Tx> {
    /// The result of the step before the transaction.
    type Prepared;

    /// The maximum number of messages in one call of [`handle`](Self::handle).
    const MESSAGES_PER_CALL: usize;

    async fn prepare(&self, message: &Message) -> Result<Self::Prepared, BoxError>;

    /// Both slices have the same length, which is at least 1.
    async fn handle(&self, tx: &mut Tx, messages: &[&Message], prepared: &[&Self::Prepared]) -> Result<(), BoxError>;
}

/// The error of a closure. With a generic type or a plain [`BoxError`] in the bounds below, the compiler cannot prove that
/// a consumer's future is `Send`.
pub(crate) struct AnyError(BoxError);

impl AnyError {
    pub(crate) fn new(error: impl Into<BoxError> + 'static) -> Self {
        Self(boxed(error))
    }
}

/// A step and a closure for one message.
pub(crate) struct Closures<P, H> {
    pub(crate) step: P,
    pub(crate) handler: H,
}

impl<Tx, P, H, T> Application<Tx> for Closures<P, H>
where
    P: AsyncFnOnce(&Message) -> Result<T, AnyError> + Clone,
    H: AsyncFnOnce(&mut Tx, &Message, &T) -> Result<(), AnyError> + Clone,
{
    type Prepared = T;
    const MESSAGES_PER_CALL: usize = 1;

    async fn prepare(&self, message: &Message) -> Result<T, BoxError> {
        self.step.clone()(message).await.map_err(|error| error.0)
    }

    async fn handle(&self, tx: &mut Tx, messages: &[&Message], prepared: &[&T]) -> Result<(), BoxError> {
        self.handler.clone()(tx, messages[0], prepared[0])
            .await
            .map_err(|error| error.0)
    }
}

/// A closure for whole batches.
pub(crate) struct BatchClosure<H>(pub(crate) H);

impl<Tx, H> Application<Tx> for BatchClosure<H>
where
    H: AsyncFnOnce(&mut Tx, &[&Message]) -> Result<(), AnyError> + Clone,
{
    type Prepared = ();
    const MESSAGES_PER_CALL: usize = usize::MAX;

    async fn prepare(&self, _: &Message) -> Result<(), BoxError> {
        Ok(())
    }

    async fn handle(&self, tx: &mut Tx, messages: &[&Message], _: &[&()]) -> Result<(), BoxError> {
        self.0.clone()(tx, messages).await.map_err(|error| error.0)
    }
}

/// Like [`Application`], but its futures are known to be `Send`.
pub(crate) trait Threaded<Tx>: Send + Sync + 'static {
    const MESSAGES_PER_CALL: usize;

    fn prepare(&self, message: &Message) -> impl Future<Output = Result<Stepped, BoxError>> + Send;

    fn handle(
        &self,
        tx: &mut Tx,
        messages: &[&Message],
        prepared: &[&Stepped],
    ) -> impl Future<Output = Result<(), BoxError>> + Send;
}

/// An application that can run in any task.
pub(crate) struct Parallel<H>(pub(crate) H);

impl<Tx, H: Threaded<Tx>> Application<Tx> for Parallel<H> {
    type Prepared = Stepped;
    const MESSAGES_PER_CALL: usize = H::MESSAGES_PER_CALL;

    async fn prepare(&self, message: &Message) -> Result<Stepped, BoxError> {
        self.0.prepare(message).await
    }

    async fn handle(&self, tx: &mut Tx, messages: &[&Message], prepared: &[&Stepped]) -> Result<(), BoxError> {
        self.0.handle(tx, messages, prepared).await
    }
}

/// A [`Handler`].
pub(crate) struct Single<H>(pub(crate) H);

impl<Tx, H: Handler<Tx>> Threaded<Tx> for Single<H> {
    const MESSAGES_PER_CALL: usize = 1;

    fn prepare(&self, message: &Message) -> impl Future<Output = Result<Stepped, BoxError>> + Send {
        self.0.route_step(message)
    }

    fn handle(
        &self,
        tx: &mut Tx,
        messages: &[&Message],
        prepared: &[&Stepped],
    ) -> impl Future<Output = Result<(), BoxError>> + Send {
        self.0.route_handle(tx, messages[0], prepared[0]).map_err(boxed)
    }
}

/// A [`BatchHandler`].
pub(crate) struct Batches<H>(pub(crate) H);

impl<Tx, H: BatchHandler<Tx>> Threaded<Tx> for Batches<H> {
    const MESSAGES_PER_CALL: usize = usize::MAX;

    async fn prepare(&self, _: &Message) -> Result<Stepped, BoxError> {
        Ok(Stepped::default())
    }

    fn handle(
        &self,
        tx: &mut Tx,
        messages: &[&Message],
        _: &[&Stepped],
    ) -> impl Future<Output = Result<(), BoxError>> + Send {
        self.0.handle_batch(tx, messages).map_err(boxed)
    }
}
