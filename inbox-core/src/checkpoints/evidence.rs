//! [`Evidence`]: the checkpoint fields that only consumers use. Rows in the oldest format lack them.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::SystemTime;

use serde::{Deserialize, Serialize};

use super::{Anchor, Numbers, Ranges};

/// Extra facts that consumers store in a checkpoint, such as which deliveries they have acked. These mostly save
/// reading messages from the broker's log to look up their records.
///
/// Falling back to the default value is always safe: consumers then read more of the log and skip fewer messages.
#[doc(hidden)]
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Evidence {
    /// Older [anchors](Anchor), in ascending order of position.
    ///
    /// If the log has lost its newest messages, we look these up to find out how much of the log is unchanged.
    pub earlier_anchors: Vec<Anchor>,
    /// Below this position, an ack is not enough to mark a position as finished.
    ///
    /// The log may have been truncated since the ack. A new message could then have the same position, and we would
    /// wrongly skip it. The [survey](super::Unsurveyed) must find the message's record instead.
    pub unrecognized_until: u64,
    /// Deliveries below this position may be replays of messages that were processed long ago.
    ///
    /// We ack such a delivery as a duplicate, because the old record exists. A purge may then delete that record. This
    /// leaves a recent ack without a record, which we must not mistake for a commit that the database lost.
    pub replayed_until: u64,
    /// The broker's sequence numbers of the deliveries that our consumers have acked or nacked.
    ///
    /// Consumers that write to another database may share the subscription. If we have every number from 11 to 20, none
    /// of those ten deliveries went to such a consumer.
    pub numbers: Numbers,
    /// Positions that this database's consumers have acked, from the checkpoint's `next` position on.
    ///
    /// A position is added after its commit, so a database that has this checkpoint has the commit too. That saves
    /// other consumers looking up the message's record.
    ///
    /// The set is incomplete. Its size is limited, and some acks are added late: a consumer adds those at or above
    /// `watched_from` only when it stops or loses the partition.
    pub acked: Ranges,
    /// The database has lost no message at or above this position. Ever since those messages were delivered, some
    /// consumer has been polling the database, and has seen no restore or failover.
    pub watched_from: Option<u64>,
    /// The running processes that share the partition, by id, with the time of each one's last heartbeat. Only the last
    /// process to stop may mark the checkpoint as cleanly shut down.
    pub sharers: BTreeMap<u64, SystemTime>,
    /// When a consumer last found that a message was acked by a consumer that writes to a different database.
    pub shared_at: Option<SystemTime>,
    /// Whether our consumers have tagged their acks with the [`DatabaseName`], from the checkpoint's `next` position
    /// on. If so, we can tell our acks from those of consumers that use another database.
    ///
    /// Only some brokers can store such a tag.
    pub is_named: bool,
    /// Positions that were already acked when the checkpoint was created, or when it restarted in a replaced log.
    ///
    /// A restore may have lost these messages without our noticing. The [survey](super::Unsurveyed) looks up their
    /// deduplication records, and reports any that may be lost.
    pub unexplained: Option<Unexplained>,
    /// Positions from `next` on that a running process knew to be this database's when it saw the database go back.
    pub watched_losses: Ranges,
    /// Messages below this position may have been acked as dead letters in doubt, which does not show that they ran.
    pub doubted_until: u64,
    /// The checkpoint stopped covering the positions below this one, because the records were wiped or restored.
    pub wiped_until: u64,
    /// During a replay, a position and the time of the last write before the replay. A message at or above the position
    /// that was published after the time cannot be one that the checkpoint has passed.
    pub new_since: Option<(u64, SystemTime)>,
}

/// Acked positions that have not been checked for lost messages yet. See [`Evidence::unexplained`].
#[doc(hidden)]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unexplained {
    pub positions: Range<u64>,
    /// Whether we have already looked up the first message in `positions`, and found no deduplication record for it.
    pub is_missing: bool,
    /// Whether these messages' records may have been purged, in which case a missing record does not prove a loss. This
    /// is possible if the group processed the messages before it started to use checkpoints.
    pub may_be_purged: bool,
}

/// A random database identifier that consumers attach to their acks, to distinguish them from the acks of consumers
/// that use another database. A restored backup keeps the identifier.
#[doc(hidden)]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatabaseName {
    pub word: String,
    /// When the identifier was created, by the store's clock. No earlier ack carries it.
    pub since: SystemTime,
}

impl DatabaseName {
    pub fn random(since: SystemTime) -> Self {
        let word = uuid::Uuid::new_v4().simple().to_string();
        Self { word, since }
    }
}
