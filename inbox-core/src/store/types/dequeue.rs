//! [`Take`] and [`Taken`], the request and the result of a dequeue.

use std::time::Duration;

use super::PendingMessage;
#[cfg(doc)]
use crate::Pending;

/// Options for [`Pending::take_batch`]: which messages to lease, and for how long.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Take {
    /// The maximum number of messages.
    pub limit: u32,
    /// The lanes to take waiting messages from, in order of preference. The names are distinct. The list can be empty,
    /// and rarely has more than a few hundred entries.
    pub lanes: Vec<LaneQuota>,
    /// The maximum number of messages with the same ordering key. At least 1.
    pub per_key: u32,
    /// The duration of the leases.
    pub lease: Duration,
    /// A soft limit on the total payload size, in bytes. The store should stop adding messages once the payloads chosen
    /// so far reach this size. The first message is therefore returned however large it is.
    pub bytes: usize,
    /// Whether the leases must be as durable as a commit. If not, the store may skip the wait for the disk, provided
    /// that a crash that loses the leases also loses every later write.
    pub is_durable: bool,
}

impl Take {
    /// Requests at most `limit` messages from the default [lane](PendingMessage::lane), and at most one per ordering
    /// key.
    pub fn new(limit: u32, lease: Duration) -> Self {
        Self {
            limit,
            lanes: vec![LaneQuota::new("", u32::MAX)],
            per_key: 1,
            lease,
            bytes: usize::MAX,
            is_durable: true,
        }
    }

    /// Replaces the list of lanes.
    #[must_use]
    pub fn lanes(mut self, lanes: impl IntoIterator<Item = LaneQuota>) -> Self {
        self.lanes = lanes.into_iter().collect();
        self
    }

    /// Sets the soft limit on the total payload size, in bytes. 0 counts as 1.
    #[must_use]
    pub fn bytes(mut self, bytes: usize) -> Self {
        self.bytes = bytes.max(1);
        self
    }

    /// Sets the maximum number of messages per ordering key. 0 counts as 1.
    #[must_use]
    pub fn per_key(mut self, messages: u32) -> Self {
        self.per_key = messages.max(1);
        self
    }
}

/// How many waiting messages a [`Take`] may lease from one [lane](PendingMessage::lane).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LaneQuota {
    /// The lane's name.
    pub lane: String,
    /// The maximum number of messages. It can exceed [`Take::limit`].
    pub quota: u32,
}

impl LaneQuota {
    /// Creates a quota.
    pub fn new(lane: impl Into<String>, quota: u32) -> Self {
        Self {
            lane: lane.into(),
            quota,
        }
    }
}

/// The result of [`Pending::take_batch`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Taken {
    /// The leased messages. Those with the same ordering key are in the order in which they were stored.
    pub messages: Vec<PendingMessage>,
    /// Whether the caller should ask for the group's [lanes](Pending::lanes).
    ///
    /// It must be `true` if that call would have to list a lane after this dequeue, even if the dequeue leased nothing.
    /// It should be `false` while all of the group's messages are in the default lane. Compute it without a separate
    /// round trip, because every dequeue pays for it.
    pub has_named_lanes: bool,
}
