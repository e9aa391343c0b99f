//! [`Checkpointing`], the option.

/// What a consumer does with checkpoints. See [`Consumer::checkpoints`](crate::Consumer::checkpoints).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum Checkpointing {
    /// It skips replays, and processes the messages again whose commits the database has lost.
    #[default]
    On,
    /// It skips replays, but ends with an error before it runs a handler that may have run before: if the database has lost
    /// commits, or if a replay has a message that neither a checkpoint nor a record accounts for. For effects that must not
    /// be repeated without a person's decision.
    StopAtLoss,
    /// It neither reads nor writes checkpoints.
    Off,
}
