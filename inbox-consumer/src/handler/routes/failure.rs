//! [`Failed`], and [`Handlers`], which chooses between a route's handler and its failure handler.

use std::marker::PhantomData;
use std::sync::Arc;

use inbox_core::{BoxError, Error, Message};

use super::endpoint::Endpoint;
use super::functions::{Call, RouteFn};
use super::payload::{Payload, decode};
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
    /// Fails if `main` cannot decode the payload.
    check_payload: fn(&Message) -> Result<(), BoxError>,
}

impl<Tx> Handlers<Tx> {
    /// `P` is the payload type that `main` decodes.
    pub(super) fn new<P: Payload>(main: Box<dyn Endpoint<Tx>>) -> Self {
        Self {
            main,
            on_failure: None,
            check_payload: |message| decode::<P>(message).map(drop),
        }
    }

    /// Returns the endpoint to run in the transaction.
    pub(super) fn select(&self, message: &Message, stepped: &Stepped) -> Result<&dyn Endpoint<Tx>, BoxError> {
        match &self.on_failure {
            Some(on_failure) if stepped.final_failure().is_some() => {
                // The failure handler may take a more lenient type, such as `()`. Without this check, it would consume
                // every message after a producer changed the format.
                (self.check_payload)(message)?;
                Ok(&**on_failure)
            }
            _ => Ok(&*self.main),
        }
    }
}

/// A failure handler, which takes [`Failed`].
pub(super) struct OnFailure<H, State, Types> {
    handler: H,
    state: Arc<State>,
    types: PhantomData<fn() -> Types>,
}

impl<H, State, Types> OnFailure<H, State, Types> {
    pub(super) const fn new(handler: H, state: Arc<State>) -> Self {
        Self {
            handler,
            state,
            types: PhantomData,
        }
    }
}

impl<Tx, H, State: Send + Sync, P: Payload, Shape> Endpoint<Tx> for OnFailure<H, State, (P, Shape)>
where
    H: for<'a> RouteFn<'a, Tx, Failed<P>, State, Shape>,
{
    fn handle<'a>(&'a self, tx: &'a mut Tx, message: &'a Message, stepped: &Stepped) -> Result<Call<'a>, BoxError> {
        let failure = stepped.final_failure().ok_or("the message has not failed")?;
        let failed = Failed {
            payload: decode(message)?,
            error: failure.error.clone(),
            was_interrupted: failure.was_interrupted,
        };
        Ok(self.handler.start(tx, failed, &self.state, message))
    }
}
