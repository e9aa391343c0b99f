//! [`CallTimeout`], which keeps every command from waiting forever for a frozen server.

use std::time::Duration;

use inbox::store::internal::{Call, CallKind, Hook};
use inbox::{Error, ErrorKind, Result};
use tokio::time::{sleep, timeout};

use crate::session::Store;
use crate::text::in_words;

/// The time limit for each call of a store. A command can take any time, as long as the store answers.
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
            // One statement of a migration can take long, so this waits while the store answers on another connection.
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

    /// Returns when the store no longer answers.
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
            format!("the store gave no answer within {limit}{consequence}; {remedy}"),
        )
    }
}
