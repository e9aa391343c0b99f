//! [`Evidence`]: the checkpoint fields that version 0.1.3 does not know, and drops when it rewrites the row.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::SystemTime;

use serde::{Deserialize, Serialize};

use super::{Anchor, Numbers, Ranges};

/// Supporting observations that consumers store in a checkpoint alongside its positions.
///
/// Falling back to the default value is always safe: consumers then read more of the log and skip fewer messages.
#[doc(hidden)]
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Evidence {
    /// Older anchors (known messages that identify the log), in ascending order of position. If the log has lost its
    /// newest messages, these anchors show how much of it is unchanged.
    pub earlier_anchors: Vec<Anchor>,
    /// Acks below this position do not mark a position as finished, because they may refer to messages that the log has
    /// since lost or replaced.
    pub unrecognized_until: u64,
    /// Deliveries below this position may be replays. They may have been acked as duplicates because of an arbitrarily
    /// old record, so a missing record does not prove that the database lost a commit.
    pub replayed_until: u64,
    /// The broker's sequence numbers of the deliveries that this database's consumers have acked or nacked. If no
    /// number in a range is missing, no other database received any of those deliveries.
    pub numbers: Numbers,
    /// Positions from the checkpoint's `next` on that this database's consumers have acked, so that other consumers
    /// need not check them for lost commits.
    ///
    /// The set is incomplete. Its size is limited, and a consumer adds its acks from `watched_from` on only when it
    /// stops or loses the partition.
    pub acked: Ranges,
    /// The start of the range that running consumers have observed without interruption. The database has lost no
    /// message delivered at or after this position.
    pub watched_from: Option<u64>,
    /// The processes that share the partition, with the time of each one's last heartbeat. Only the last process to
    /// stop closes the checkpoint.
    pub sharers: BTreeMap<u64, SystemTime>,
    /// When a consumer last found that a message was acked by a consumer that writes to a different database.
    pub shared_at: Option<SystemTime>,
    /// Whether the acks from the checkpoint's `next` position on are tagged with this database's [`DatabaseName`]. Only
    /// some brokers can store such a tag.
    pub is_named: bool,
    /// Positions that were acked before the checkpoint existed. The survey (the background scan that matches messages
    /// to records) reports any of them that the database may have lost.
    pub unexplained: Option<Unexplained>,
}

/// Acked positions that have not been checked for lost messages yet. See [`Evidence::unexplained`].
#[doc(hidden)]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unexplained {
    pub positions: Range<u64>,
    /// Whether the message at the start of `positions` is known to have no record.
    pub is_missing: bool,
    /// Whether the group may have processed these messages before it used checkpoints, in which case a purge could
    /// explain their missing records.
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
