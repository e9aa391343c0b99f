//! Converts a handler's error to an [`Error`].

use crate::error::{BoxError, Error, ErrorKind, chain, inbox_error_kind};
use crate::inbox::Inbox;
use crate::store::Transactions;

/// # For consumer authors: handler errors
impl<S: Transactions> Inbox<S> {
    /// Wraps a handler's error in an [`Error`], the way [`process`](Self::process) does.
    ///
    /// The result's kind comes from the error's chain of causes:
    ///
    /// - If a cause is an inbox [`Error`], the result has that cause's kind. This also works if the cause is wrapped
    ///   with `#[error(transparent)]`.
    /// - If a cause is a temporary database driver error, such as a deadlock, the result has the matching retryable
    ///   kind.
    /// - Otherwise, the kind is [`ErrorKind::Handler`].
    ///
    /// Intended for consumers that run handlers themselves.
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

/// Boxes a handler's error. An `anyhow::Error` is unwrapped first, because `anyhow`'s own conversion would prevent
/// downcasting to the inner error.
///
/// Intended for crates that run handlers themselves.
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
