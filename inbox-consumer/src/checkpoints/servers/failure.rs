//! [`Failure`]: an error classified by its source, which determines whether the checkpointer retries, gives up or stops
//! the consumer.

use inbox_core::Error;

/// The reason why a checkpoint operation failed.
#[derive(Debug, Clone)]
pub(crate) enum Failure {
    Store(Error),
    /// The operation needs all shards, and one of them is unavailable.
    Shard(Error),
    /// A request to the broker's log failed, but may succeed on a retry.
    Log(Error),
    /// The broker's log is permanently unusable, for example for lack of a permission. The consumer continues without
    /// checkpoints.
    NoLog(Error),
    /// Continuing could repeat or lose a handler's effects, so the consumer stops and an operator must decide.
    Loss(Error),
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::Store(error)
    }
}
