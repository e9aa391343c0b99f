//! The [`Checkpointing`] option.

/// What a consumer does with checkpoints. See [`Consumer::checkpoints`](crate::Consumer::checkpoints).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum Checkpointing {
    /// Saves the consumer's position in the broker's log to the database, and uses that checkpoint to recover.
    ///
    /// If the broker replays finished messages, the consumer skips them. If the database loses commits, as in a restore
    /// from a backup, the consumer processes the affected messages again.
    #[default]
    On,
    /// Skips finished messages that the broker replays, but stops with an error instead of running a handler that may
    /// already have run.
    ///
    /// The consumer stops in two cases:
    ///
    /// - The database has lost commits, as in a restore from a backup.
    /// - The broker replays a message, and neither the saved log position (the checkpoint) nor a deduplication record
    ///   shows whether that message was processed.
    ///
    /// Use this for effects that must not be repeated without a person's approval.
    StopAtLoss,
    /// Neither reads nor writes checkpoints.
    Off,
}
