//! [`Endpoint`]: the type-erased code of one route, which is its handler and an optional step that runs before the
//! transaction. [`Next`] calls the handler through the middleware chain.

use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;

use futures_util::TryFutureExt;
use inbox_core::{BoxError, Message, boxed};

use super::functions::{Call, RouteFn, StepFn};
use super::payload::Decoder;
use crate::engine::job::Stepped;

pub(super) trait Endpoint<Tx>: Send + Sync {
    fn step<'a>(&'a self, _: &'a Message) -> Option<Call<'a, Stepped>> {
        None
    }

    /// Fails if the payload cannot be decoded.
    fn check_payload(&self, message: &Message) -> Result<(), BoxError>;

    fn handle<'a>(&'a self, tx: &'a mut Tx, message: &'a Message, stepped: &Stepped) -> Result<Call<'a>, BoxError>;
}

/// A handler that takes the payload.
pub(super) struct Direct<H, State, P, Types> {
    handler: H,
    state: Arc<State>,
    decoder: Decoder<P>,
    types: PhantomData<fn() -> Types>,
}

impl<H, State, P, Types> Direct<H, State, P, Types> {
    pub(super) const fn new(handler: H, state: Arc<State>, decoder: Decoder<P>) -> Self {
        Self {
            handler,
            state,
            decoder,
            types: PhantomData,
        }
    }
}

impl<Tx, H, State: Send + Sync, P, Shape> Endpoint<Tx> for Direct<H, State, P, Shape>
where
    H: for<'a> RouteFn<'a, Tx, P, State, Shape>,
{
    fn check_payload(&self, message: &Message) -> Result<(), BoxError> {
        self.decoder.decode(message).map(drop)
    }

    fn handle<'a>(&'a self, tx: &'a mut Tx, message: &'a Message, _: &Stepped) -> Result<Call<'a>, BoxError> {
        Ok(self
            .handler
            .start(tx, self.decoder.decode(message)?, &self.state, message))
    }
}

/// A route with two functions. `step` takes the payload and runs before the transaction. `handler` takes the step's
/// result and runs inside the transaction.
pub(super) struct WithStep<F, H, State, P, Types> {
    step: F,
    handler: H,
    state: Arc<State>,
    decoder: Decoder<P>,
    types: PhantomData<fn() -> Types>,
}

impl<F, H, State, P, Types> WithStep<F, H, State, P, Types> {
    pub(super) const fn new(step: F, handler: H, state: Arc<State>, decoder: Decoder<P>) -> Self {
        Self {
            step,
            handler,
            state,
            decoder,
            types: PhantomData,
        }
    }
}

impl<Tx, F, H, State, P, T, StepShape, Shape> Endpoint<Tx> for WithStep<F, H, State, P, (T, StepShape, Shape)>
where
    F: for<'a> StepFn<'a, P, State, T, StepShape>,
    H: for<'a> RouteFn<'a, Tx, T, State, Shape>,
    State: Send + Sync,
    T: Clone + Send + Sync + 'static,
{
    fn step<'a>(&'a self, message: &'a Message) -> Option<Call<'a, Stepped>> {
        let call = self
            .decoder
            .decode(message)
            .map(|payload| self.step.start(payload, &self.state, message));
        Some(Box::pin(async move { Ok(Stepped(Some(Box::new(call?.await?)))) }))
    }

    fn check_payload(&self, message: &Message) -> Result<(), BoxError> {
        self.decoder.decode(message).map(drop)
    }

    fn handle<'a>(&'a self, tx: &'a mut Tx, message: &'a Message, stepped: &Stepped) -> Result<Call<'a>, BoxError> {
        // Clone the step's result, because the transaction may be retried and need it again.
        let prepared = stepped.0.as_ref().and_then(|result| result.downcast_ref::<T>());
        let prepared = prepared.ok_or("the step of this route has not run")?.clone();
        Ok(self.handler.start(tx, prepared, &self.state, message))
    }
}

/// Passed to a [wrapper](super::Routes::around) (middleware) so that it can call the remaining wrappers and the
/// handler.
#[must_use = "unless it runs, the message counts as processed without its handler"]
pub struct Next<'a, Tx> {
    pub(super) wrappers: &'a [Box<dyn Wrapper<Tx>>],
    pub(super) endpoint: &'a dyn Endpoint<Tx>,
    pub(super) message: &'a Message,
    pub(super) stepped: &'a Stepped,
}

impl<Tx: 'static> Next<'_, Tx> {
    /// Runs the inner wrappers and the handler. This is cancel safe if they are.
    ///
    /// # Errors
    ///
    /// Returns the error of an inner wrapper or the handler. Propagate it, or the transaction commits whatever the
    /// handler has written so far.
    pub async fn run(mut self, tx: &mut Tx) -> Result<(), BoxError> {
        let call = match self.wrappers.split_first() {
            Some((wrapper, inner)) => {
                self.wrappers = inner;
                wrapper.run(tx, self.message, self)
            }
            None => self.endpoint.handle(tx, self.message, self.stepped)?,
        };
        call.await
    }
}

impl<Tx> fmt::Debug for Next<'_, Tx> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Next")
            .field("message", self.message)
            .finish_non_exhaustive()
    }
}

/// A wrapper around handlers: an `async fn(&mut Tx, &Message, Next<'_, Tx>) -> Result<(), E>`.
#[diagnostic::on_unimplemented(
    message = "this function is not a wrapper for these routes",
    label = "expected `async fn(tx: &mut Tx, message: &Message, next: Next<'_, Tx>) -> Result<(), BoxError>`",
    note = "an async closure must not capture variables; give them to `around_with` as the wrapper's state",
    note = "keep no value across an `.await` that is not `Send`"
)]
pub trait WrapperFn<'a, Tx>: Send + Sync + 'static {
    #[doc(hidden)]
    fn start(&self, tx: &'a mut Tx, message: &'a Message, next: Next<'a, Tx>) -> Call<'a>;
}

#[diagnostic::do_not_recommend]
impl<'a, F, R, E, Tx: 'a> WrapperFn<'a, Tx> for F
where
    F: Fn(&'a mut Tx, &'a Message, Next<'a, Tx>) -> R + Send + Sync + 'static,
    R: Future<Output = Result<(), E>> + Send + 'a,
    E: Into<BoxError> + 'static,
{
    fn start(&self, tx: &'a mut Tx, message: &'a Message, next: Next<'a, Tx>) -> Call<'a> {
        Box::pin(self(tx, message, next).map_err(boxed))
    }
}

/// A wrapper with a state: an `async fn(&mut Tx, &Message, &State, Next<'_, Tx>) -> Result<(), E>`.
#[diagnostic::on_unimplemented(
    message = "this function is not a wrapper with this state for these routes",
    label = "expected `async fn(tx: &mut Tx, message: &Message, state: &{State}, next: Next<'_, Tx>) -> Result<(), BoxError>`",
    note = "an async closure must not capture variables; put them into the state",
    note = "keep no value across an `.await` that is not `Send`"
)]
pub trait StatefulWrapperFn<'a, Tx, State>: Send + Sync + 'static {
    fn start(&self, tx: &'a mut Tx, message: &'a Message, state: &'a State, next: Next<'a, Tx>) -> Call<'a>;
}

#[diagnostic::do_not_recommend]
impl<'a, F, R, E, Tx: 'a, State: 'a> StatefulWrapperFn<'a, Tx, State> for F
where
    F: Fn(&'a mut Tx, &'a Message, &'a State, Next<'a, Tx>) -> R + Send + Sync + 'static,
    R: Future<Output = Result<(), E>> + Send + 'a,
    E: Into<BoxError> + 'static,
{
    fn start(&self, tx: &'a mut Tx, message: &'a Message, state: &'a State, next: Next<'a, Tx>) -> Call<'a> {
        Box::pin(self(tx, message, state, next).map_err(boxed))
    }
}

/// A type-erased wrapper, with or without state. Unlike with [`WrapperFn`], the returned future can borrow from `self`.
pub(super) trait Wrapper<Tx>: Send + Sync {
    fn run<'a>(&'a self, tx: &'a mut Tx, message: &'a Message, next: Next<'a, Tx>) -> Call<'a>;
}

pub(super) struct Stateless<F>(pub(super) F);

impl<Tx, F: for<'a> WrapperFn<'a, Tx>> Wrapper<Tx> for Stateless<F> {
    fn run<'a>(&'a self, tx: &'a mut Tx, message: &'a Message, next: Next<'a, Tx>) -> Call<'a> {
        self.0.start(tx, message, next)
    }
}

pub(super) struct WithState<F, State> {
    pub(super) wrapper: F,
    pub(super) state: State,
}

impl<Tx, F: for<'a> StatefulWrapperFn<'a, Tx, State>, State: Send + Sync> Wrapper<Tx> for WithState<F, State> {
    fn run<'a>(&'a self, tx: &'a mut Tx, message: &'a Message, next: Next<'a, Tx>) -> Call<'a> {
        self.wrapper.start(tx, message, &self.state, next)
    }
}
