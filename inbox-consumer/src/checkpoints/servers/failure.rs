//! [`Failure`]: an error that says whose it is.

use inbox_core::Error;

/// Why a step has ended early.
#[derive(Debug, Clone)]
pub(crate) enum Failure {
    Store(Error),
    /// A step needs all shards, and one does not answer.
    Shard(Error),
    /// The broker may work again later.
    Log(Error),
    /// The broker does not let this consumer use its log.
    NoLog(Error),
    /// A handler may have run before, and a person has to decide.
    Loss(Error),
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::Store(error)
    }
}
