//! [`Evidence`]: the part of a checkpoint that 0.1.3 drops when it writes the row.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::SystemTime;

use serde::{Deserialize, Serialize};

use super::{Anchor, Numbers, Ranges};

/// What consumers have observed beside the positions of a checkpoint. Its default is always safe: consumers then read
/// more of the log, and skip less.
#[doc(hidden)]
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Evidence {
    /// Messages before the anchor, in ascending order. They recognize a part of the log if the later ones are gone.
    pub earlier_anchors: Vec<Anchor>,
    /// An ack below this position may have been that of a message which the log no longer has, so it covers nothing.
    pub unrecognized_until: u64,
    /// A delivery below this position may be a replay, and so meet a record of any age.
    pub replayed_until: u64,
    /// The numbers of the deliveries that consumers of this database have answered.
    pub numbers: Numbers,
    /// The positions beyond `next` that consumers of this database have acknowledged, as far as later ones need to
    /// know.
    pub acked: Ranges,
    /// Running consumers have seen the database lose nothing that was delivered from this position on.
    pub watched_from: Option<u64>,
    /// The processes that share the partition, and when each last said so. Only the last one closes the checkpoint.
    pub sharers: BTreeMap<u64, SystemTime>,
    /// When a consumer last saw that a client of another database had acknowledged a message.
    pub shared_at: Option<SystemTime>,
    /// Whether the acks from `next` on carry this database's name, if the broker stores one.
    pub is_named: bool,
    /// Positions that were acknowledged before there was a checkpoint. A survey reports those that may be lost.
    pub unexplained: Option<Unexplained>,
}

/// See [`Evidence::unexplained`].
#[doc(hidden)]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unexplained {
    pub positions: Range<u64>,
    /// Whether the first of them has a message without a record.
    pub is_missing: bool,
    /// Whether the group may have processed them before it had any checkpoints, and purged their records since.
    pub may_be_purged: bool,
}

/// Tells the acks of a database's consumers from those of another one. A backup has the same name.
#[doc(hidden)]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatabaseName {
    pub word: String,
    /// No ack has carried the name before this time, by the store's clock.
    pub since: SystemTime,
}

impl DatabaseName {
    pub fn random(since: SystemTime) -> Self {
        let word = uuid::Uuid::new_v4().simple().to_string();
        Self { word, since }
    }
}
