//! The [`Checkpointing`] option.

/// What a consumer does with checkpoints. See [`Consumer::checkpoints`](crate::Consumer::checkpoints).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum Checkpointing {
    /// Skips replayed messages, and reprocesses messages whose commits the database has lost.
    #[default]
    On,
    /// Skips replayed messages, but stops with an error instead of running a handler that may already have run.
    ///
    /// That happens if the database has lost commits, or if a replay contains a message that neither a checkpoint nor a
    /// record accounts for. Use this for effects that must not be repeated without a person's approval.
    StopAtLoss,
    /// Neither reads nor writes checkpoints.
    Off,
}
