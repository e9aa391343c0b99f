//! [`Failed`], and [`Handlers`], which chooses between a route's handler and its failure handler.

use std::marker::PhantomData;
use std::sync::Arc;

use inbox_core::{BoxError, Error, Message};

use super::endpoint::Endpoint;
use super::functions::{Call, RouteFn};
use super::payload::Decoder;
use crate::engine::job::Stepped;

/// A message's final failure, which a [failure handler](super::Routes::or_else) takes in place of the payload.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Failed<P> {
    /// The decoded payload. This is never the result of a step.
    pub payload: P,
    /// The error of the last attempt. [`Error::downcast_ref`] finds the error that the handler or the step returned. A
    /// panic, a timeout or a crash provides only a text.
    pub error: Error,
    /// Whether a crash or a lost lease ended the last attempt. The route's step may have succeeded in that attempt.
    pub was_interrupted: bool,
}

/// The code of a route that does not ignore its messages.
pub(super) struct Handlers<Tx> {
    pub(super) main: Box<dyn Endpoint<Tx>>,
    pub(super) on_failure: Option<Box<dyn Endpoint<Tx>>>,
}

impl<Tx> Handlers<Tx> {
    pub(super) fn new(main: Box<dyn Endpoint<Tx>>) -> Self {
        Self { main, on_failure: None }
    }

    /// Returns the endpoint to run in the transaction.
    pub(super) fn select(&self, message: &Message, stepped: &Stepped) -> Result<&dyn Endpoint<Tx>, BoxError> {
        match &self.on_failure {
            Some(on_failure) if stepped.final_failure().is_some() => {
                // The failure handler may take a more lenient type, such as `()`. Without this check, it would consume
                // every message after a producer changed the format.
                self.main.check_payload(message)?;
                Ok(&**on_failure)
            }
            _ => Ok(&*self.main),
        }
    }
}

/// A failure handler, which takes [`Failed`].
pub(super) struct OnFailure<H, State, P, Types> {
    handler: H,
    state: Arc<State>,
    decoder: Decoder<P>,
    types: PhantomData<fn() -> Types>,
}

impl<H, State, P, Types> OnFailure<H, State, P, Types> {
    pub(super) const fn new(handler: H, state: Arc<State>, decoder: Decoder<P>) -> Self {
        Self {
            handler,
            state,
            decoder,
            types: PhantomData,
        }
    }
}

impl<Tx, H, State: Send + Sync, P, Shape> Endpoint<Tx> for OnFailure<H, State, P, Shape>
where
    H: for<'a> RouteFn<'a, Tx, Failed<P>, State, Shape>,
{
    fn check_payload(&self, message: &Message) -> Result<(), BoxError> {
        self.decoder.decode(message).map(drop)
    }

    fn handle<'a>(&'a self, tx: &'a mut Tx, message: &'a Message, stepped: &Stepped) -> Result<Call<'a>, BoxError> {
        let failure = stepped.final_failure().ok_or("the message has not failed")?;
        let failed = Failed {
            payload: self.decoder.decode(message)?,
            error: failure.error.clone(),
            was_interrupted: failure.was_interrupted,
        };
        Ok(self.handler.start(tx, failed, &self.state, message))
    }
}
