//! [`Failure`], an error type for handlers.

use std::error::Error as StdError;
use std::fmt;
use std::sync::Arc;

use axum::response::{IntoResponse, Response};
use inbox_core::{BoxError, boxed};

use crate::problem;

/// A catch-all error type for handlers. The client gets a 500 response with no details, and the transaction is rolled
/// back.
///
/// `?` converts any error to `Failure`. If the error is transient, such as a deadlock, and the handler has taken
/// [`Tx`](crate::Tx), the layer reruns the handler. The layer cannot retry other 500 responses, because it does not
/// know their cause.
///
/// ```
/// use inbox_http::{Failure, Tx};
/// use inbox_sqlite::SqliteInbox;
///
/// async fn create_order(tx: Tx<SqliteInbox>) -> Result<String, Failure> {
///     tx.execute("INSERT INTO orders DEFAULT VALUES", [])?;
///     Ok("created".into())
/// }
/// ```
#[derive(Debug)]
pub struct Failure(Cause);

impl<E: Into<BoxError> + 'static> From<E> for Failure {
    fn from(error: E) -> Self {
        Self(Cause(Arc::from(boxed(error))))
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        let mut response = problem::internal();
        response.extensions_mut().insert(self.0);
        response
    }
}

/// The error behind a [`Failure`]. It travels in the response's extensions so that the layer can log it and decide
/// whether to retry.
#[derive(Clone)]
pub(crate) struct Cause(Arc<dyn StdError + Send + Sync>);

impl Cause {
    pub(crate) fn error(&self) -> &(dyn StdError + 'static) {
        &*self.0
    }
}

impl fmt::Debug for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
