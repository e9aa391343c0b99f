//! Enforces `--timeout`, so that no command hangs forever on an unresponsive server.

use std::time::Duration;

use inbox::store::internal::{Call, CallKind, Hook};
use inbox::{Error, ErrorKind, Result};
use tokio::time::{sleep, timeout};

use crate::session::Store;
use crate::text::in_words;

/// A store hook that applies a timeout to each store call. A command as a whole has no deadline, as long as the store
/// keeps responding.
pub(crate) struct CallTimeout(pub(crate) Duration);

impl<S: Store> Hook<S> for CallTimeout {
    async fn around<T: Send>(&self, store: &S, call: Call, work: impl Future<Output = Result<T>> + Send) -> Result<T> {
        match call.kind {
            CallKind::Plain => self.with_timeout(work).await,
            CallKind::Commit => timeout(self.0, work).await.map_err(|_| {
                self.timeout_error(
                    ErrorKind::OutcomeUnknown,
                    ", so the last change may or may not be stored",
                )
            })?,
            // A single migration statement can take a long time, so setup has no timeout. Instead, we probe the store
            // on another connection and give up when it stops responding.
            CallKind::Setup => tokio::select! {
                result = work => result,
                error = self.wait_until_unresponsive(store) => Err(error),
            },
            CallKind::Listen => work.await,
        }
    }
}

impl CallTimeout {
    async fn with_timeout<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        timeout(self.0, work)
            .await
            .map_err(|_| self.timeout_error(ErrorKind::TimedOut, ""))?
    }

    /// Probes the store periodically, and returns the error once a probe times out or finds the store unavailable or
    /// busy.
    async fn wait_until_unresponsive(&self, store: &impl Store) -> Error {
        loop {
            sleep(self.0).await;
            if let Err(error) = self.with_timeout(store.schema_version()).await
                && matches!(
                    error.kind(),
                    ErrorKind::TimedOut | ErrorKind::Unavailable | ErrorKind::Busy
                )
            {
                return error;
            }
        }
    }

    fn timeout_error(&self, kind: ErrorKind, consequence: &str) -> Error {
        let limit = in_words(self.0);
        let remedy = "check the server, or allow more time with --timeout";
        Error::new(
            kind,
            format!("the store sent no response within {limit}{consequence}; {remedy}"),
        )
    }
}
