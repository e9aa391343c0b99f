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
            Self::Deleted => {
                "the broker has deleted these messages. Have their producers resend them with the same ids"
            }
            Self::Purged => {
                "records were purged or deleted, so these messages may have been processed. Only if their effects are \
                 missing, rewind the subscription to `position`"
            }
            Self::Moved => {
                "the subscription's offset, filter or shards changed, so these messages may have been skipped on \
                 purpose or processed elsewhere. If neither is true, rewind the subscription to `position`"
            }
            Self::Unversioned => {
                "other shards have no records from that time, so messages may have moved between shards. Only if none \
                 moved since the backup, deploy `Consumer::shard_version(0)`, then rewind the group to `position`"
            }
            Self::UnknownLog => {
                "the checkpoint may belong to another topic or stream, and these messages are older than the \
                 deduplication records. Only if their effects are missing, rewind the subscription to `position`"
            }
            Self::OtherDatabase => {
                "consumers that use another database shared this subscription, and may have processed these messages. \
                 If this database needs them too, rewind the subscription to `position`"
            }
            Self::OtherIds => {
                "message ids are probably derived differently now, so these messages may be recorded under their old \
                 ids. If so, nothing is missing, and a rewind would repeat the effects of every message processed \
                 under an old id"
            }
            Self::NoCheckpoint => {
                "these messages have no record, and were acknowledged before this database had a checkpoint for their \
                 subscription. Only if their effects are missing, rewind the subscription to `position`. If the \
                 inbox's group was renamed, do not rewind, because that would repeat their effects"
            }
            Self::Released => {
                "the checkpoint was released, and the broker does not return these messages. Have their producers \
                 resend them with the same ids"
            }
        }
    }
}
