//! Converts a handler's error to an [`Error`].

use crate::error::{BoxError, Error, ErrorKind, chain, inbox_error_kind};
use crate::inbox::Inbox;
use crate::store::Transactions;

/// # For authors of consumers: errors of handlers
impl<S: Transactions> Inbox<S> {
    /// Wraps a handler's error in an [`Error`], as [`process`](Self::process) returns it. If one of its causes is an
    /// inbox error or a temporary driver error, the result has the same kind. Otherwise, the kind is
    /// [`ErrorKind::Handler`]. An inbox error is also found behind `#[error(transparent)]`.
    ///
    /// For consumers that run handlers themselves.
    pub fn handler_error<E: Into<BoxError> + 'static>(&self, error: E) -> Error {
        let error = match boxed(error).downcast::<Error>() {
            Ok(inbox_error) => return *inbox_error,
            Err(error) => error,
        };
        let kind = chain(&*error).find_map(|cause| {
            inbox_error_kind(cause).or_else(|| {
                self.store
                    .classify(cause)
                    .map(|kind| if kind.is_retryable() { kind } else { ErrorKind::Handler })
            })
        });
        Error::of_handler(kind.unwrap_or(ErrorKind::Handler), error)
    }
}

/// Boxes a handler's error. Unwraps an `anyhow::Error`, because `anyhow`'s own conversion hides the type of the error
/// inside.
///
/// For crates that run handlers themselves.
pub fn boxed<E: Into<BoxError> + 'static>(error: E) -> BoxError {
    #[cfg(feature = "anyhow")]
    {
        let mut error = Some(error);
        if let Some(anyhow) = (&mut error as &mut dyn std::any::Any).downcast_mut::<Option<anyhow::Error>>() {
            if let Some(anyhow) = anyhow.take() {
                return anyhow.reallocate_into_boxed_dyn_error_without_backtrace();
            }
        }
        match error {
            Some(error) => error.into(),
            None => unreachable!("only an `anyhow::Error` is taken above"),
        }
    }
    #[cfg(not(feature = "anyhow"))]
    error.into()
}
