//! [`Tasks`], which tests use to run consumers concurrently.

use std::time::Duration;

use tokio::task::{JoinError, JoinSet};

use super::problem::{Check, Problem};

/// Background tasks that run concurrently with a test, and may block on its open transaction. Dropping this aborts
/// them.
pub(crate) struct Tasks<T>(JoinSet<Check<T>>);

impl<T: Send + 'static> Tasks<T> {
    pub(crate) fn start<A>(tasks: impl IntoIterator<Item = A>) -> Self
    where
        A: Future<Output = Check<T>> + Send + 'static,
    {
        Self(tasks.into_iter().collect())
    }

    /// Waits up to `time`, and returns the results of the tasks that finished. The other tasks keep running.
    pub(crate) async fn within(&mut self, time: Duration) -> Check<Vec<T>> {
        let mut results = Vec::new();
        let end = tokio::time::Instant::now() + time;
        while let Ok(Some(result)) = tokio::time::timeout_at(end, self.0.join_next()).await {
            results.push(joined(result)?);
        }
        Ok(results)
    }

    /// Waits for the remaining tasks and returns their results.
    pub(crate) async fn join(mut self) -> Check<Vec<T>> {
        let mut results = Vec::new();
        while let Some(result) = self.0.join_next().await {
            results.push(joined(result)?);
        }
        Ok(results)
    }
}

/// Returns a task's result, or resumes its panic.
fn joined<T>(result: Result<Check<T>, JoinError>) -> Check<T> {
    result.unwrap_or_else(|error| match error.try_into_panic() {
        Ok(panic) => std::panic::resume_unwind(panic),
        Err(error) => Err(Problem::new("the background task to finish", error)),
    })
}
