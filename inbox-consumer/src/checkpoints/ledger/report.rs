//! [`Report`]: what an operator should know of a checkpoint.

use std::time::SystemTime;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Report {
    Warning(Warning),
    Unchecked(Unchecked),
}

impl Report {
    /// Such a report is logged before its checkpoint is written, because a crash in between must not hide it. The others are
    /// logged afterwards, and so only once.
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
    /// The shards have changed, and there is a gap from before that.
    ShardsChanged,
    /// The subscription has passed so many positions without a consumer that keeps checkpoints.
    MovedForward {
        position: u64,
        positions: u64,
    },
    /// The subscription has passed messages that no database has processed, starting at this position.
    Unprocessed {
        position: u64,
    },
    /// Consumers of another database have acknowledged messages, at this position or later.
    OtherDatabase {
        position: u64,
    },
}

/// Acknowledged messages that may be lost, and are not processed again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Unchecked {
    pub(crate) position: u64,
    pub(crate) positions: u64,
    /// They were delivered after this time.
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
