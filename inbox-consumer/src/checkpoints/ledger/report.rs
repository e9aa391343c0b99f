//! [`Report`]: a warning or error for the operator, produced by a checkpoint update.

use std::time::SystemTime;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Report {
    Warning(Warning),
    Unchecked(Unchecked),
}

impl Report {
    /// Returns whether this report means that the effects of some acked messages may be missing from the database.
    ///
    /// We log such a report before writing the checkpoint, so that a crash right after the write cannot hide it. Other
    /// reports are logged after the write succeeds, so that a retry does not repeat them.
    pub(crate) const fn is_possible_loss(self) -> bool {
        matches!(
            self,
            Self::Unchecked(_)
                | Self::Warning(
                    Warning::MovedForward { .. } | Warning::OtherDatabase { .. } | Warning::Unprocessed { .. }
                )
        )
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Warning {
    LogReplaced,
    IdsChanged,
    FormerLogReturned,
    AnchorsDeleted,
    FilterChanged,
    /// The shard configuration changed before this shard had checked all acked messages for lost commits. If the shard
    /// did lose some, we can no longer reprocess those messages automatically.
    ShardsChanged,
    /// The subscription jumped ahead by `positions` from `position`, for example in an offset reset. No consumer that
    /// keeps checkpoints acked those messages.
    MovedForward {
        position: u64,
        positions: u64,
    },
    /// Messages from `position` on count as acked but have no record, and we know that no other database received them.
    /// Either their records were purged, or the log was truncated and new messages took positions that were already
    /// acked.
    Unprocessed {
        position: u64,
    },
    /// Consumers that write to another database appear to have acked messages of this subscription, at this position or
    /// later.
    OtherDatabase {
        position: u64,
    },
}

/// A range of acked messages whose effects may be lost, but which we do not rerun. It is logged as an error for the
/// operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Unchecked {
    pub(crate) position: u64,
    pub(crate) positions: u64,
    /// The messages were delivered after this time.
    pub(crate) since: SystemTime,
    pub(crate) reason: Reason,
}

/// Why messages without a record are not processed again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reason {
    Deleted,
    Purged,
    Moved,
    Unversioned,
    UnknownLog,
    OtherDatabase,
    OtherIds,
    NoCheckpoint,
    Released,
}

impl Reason {
    pub(crate) const fn text(self) -> &'static str {
        match self {
            Self::Deleted => "the broker has deleted them; have their producers send them again, with the same ids",
            Self::Purged => {
                "records were deleted since, so messages without one may have been processed; if their effects are missing, \
                 rewind the subscription to this position"
            }
            Self::Moved => {
                "the subscription was moved, or its filter or shards have changed, so they may be left out on purpose or \
                 processed elsewhere; to process them, rewind it to this position"
            }
            Self::Unversioned => {
                "other shards lack records of that time, so messages may have moved between shards. If none has since the \
                 backup, start with `Consumer::shard_version(0)`; then rewind the group to this position"
            }
            Self::UnknownLog => {
                "nothing shows that this is the checkpoint's log, and the messages are older than the records; if their \
                 effects are missing, rewind the subscription to this position"
            }
            Self::OtherDatabase => {
                "consumers of another database have shared the subscription, and may have processed them; to process them \
                 here, rewind it to this position"
            }
            Self::OtherIds => {
                "the source of ids has probably changed, so they may have records under other ids. Then nothing is missing, \
                 and a rewind would repeat the effects of all messages that were processed under those"
            }
            Self::NoCheckpoint => {
                "they have no record, and were acknowledged before this database had a checkpoint for their subscription; \
                 if their effects are missing, rewind the subscription to this position. If the inbox's group was \
                 renamed, do not rewind, because that would repeat their effects"
            }
            Self::Released => {
                "the checkpoint was released, and the broker does not return them; have their producers send them again, with \
                 the same ids"
            }
        }
    }
}
