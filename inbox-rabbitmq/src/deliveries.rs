//! [`Deliveries`], the unacknowledged deliveries of one channel, and [`Receipt`], which identifies one of them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::try_join_all;
use inbox_core::Result;
use lapin::Channel;
use lapin::message::Delivery;
use lapin::options::BasicAckOptions;
use lapin::types::DeliveryTag;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::error::{cannot, unavailable};

/// Used instead of longer delays, which cannot be added to the current time.
const YEAR: Duration = Duration::from_hours(365 * 24);

/// Identifies a delivery when it is acknowledged.
#[derive(Clone)]
pub struct Receipt {
    /// A receipt reaches only its own channel. On another one, its tag would acknowledge a different message.
    owner: Weak<Deliveries>,
    pub(crate) delivery: Arc<Delivery>,
    /// How often the delivery was repeated from memory.
    pub(crate) nacks: u32,
}

impl Receipt {
    /// Fails if the channel has ended.
    pub(crate) fn owner(&self) -> Result<Arc<Deliveries>> {
        let owner = self.owner.upgrade().filter(|owner| owner.is_connected());
        owner.ok_or_else(|| unavailable("the channel of this delivery has ended, so RabbitMQ redelivers the message"))
    }

    pub(crate) fn has_same_owner(&self, other: &Self) -> bool {
        self.owner.ptr_eq(&other.owner)
    }

    pub(crate) fn tag(&self) -> DeliveryTag {
        self.delivery.delivery_tag
    }
}

/// Omits the message, because it may be secret.
impl fmt::Debug for Receipt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Receipt")
            .field("tag", &self.tag())
            .finish_non_exhaustive()
    }
}

#[derive(Debug)]
pub(crate) struct Deliveries {
    channel: Channel,
    open: Mutex<BTreeSet<DeliveryTag>>,
    /// Open deliveries after a nack, by the time at which they are due.
    delayed: Mutex<BTreeMap<(Instant, DeliveryTag), Receipt>>,
    /// Keeps acks in order. The server closes the channel if it gets a tag that an earlier ack has covered.
    sending: tokio::sync::Mutex<()>,
}

impl Deliveries {
    pub(crate) fn new(channel: Channel) -> Arc<Self> {
        Arc::new(Self {
            channel,
            open: Mutex::default(),
            delayed: Mutex::default(),
            sending: tokio::sync::Mutex::default(),
        })
    }

    pub(crate) fn is_connected(&self) -> bool {
        self.channel.status().connected()
    }

    /// **Every** delivery of the channel must pass through here, in order. Otherwise, the ack of a later one covers it.
    pub(crate) fn open(self: &Arc<Self>, delivery: Delivery) -> Receipt {
        self.open.lock().insert(delivery.delivery_tag);
        Receipt {
            owner: Arc::downgrade(self),
            delivery: Arc::new(delivery),
            nacks: 0,
        }
    }

    pub(crate) async fn ack(&self, tags: Vec<DeliveryTag>) -> Result<()> {
        let _sending = self.sending.lock().await;
        let acks = take_acks(&mut self.open.lock(), tags);
        let sent = try_join_all(
            acks.into_iter()
                .map(|(tag, options)| self.channel.basic_ack(tag, options)),
        )
        .await;
        sent.map(drop).map_err(|error| cannot("acknowledge a message", error))
    }

    /// Repeats a delivery from memory. The server's own nack has no delay, and counts towards the delivery limit.
    pub(crate) fn repeat(&self, mut receipt: Receipt, delay: Duration) {
        receipt.nacks = receipt.nacks.saturating_add(1);
        let due = Instant::now() + delay.min(YEAR);
        self.delayed.lock().insert((due, receipt.tag()), receipt);
    }

    pub(crate) fn take_due(&self) -> Option<Receipt> {
        let mut delayed = self.delayed.lock();
        loop {
            let first = delayed.first_entry().filter(|first| first.key().0 <= Instant::now());
            let receipt = first?.remove();
            if self.open.lock().contains(&receipt.tag()) {
                return Some(receipt);
            }
        }
    }
}

/// Removes `tags` from `open`, and returns the acks to send. One ack covers all tags before the first open one.
fn take_acks(open: &mut BTreeSet<DeliveryTag>, mut tags: Vec<DeliveryTag>) -> Vec<(DeliveryTag, BasicAckOptions)> {
    tags.retain(|tag| open.remove(tag));
    tags.sort_unstable();
    let (before, after) = tags.split_at(tags.partition_point(|tag| open.first().is_none_or(|first| tag < first)));
    let covering = before.last().map(|tag| (*tag, BasicAckOptions { multiple: true }));
    let single = after.iter().map(|tag| (*tag, BasicAckOptions { multiple: false }));
    covering.into_iter().chain(single).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn acks_cover_exactly_the_given_tags_and_name_only_open_ones() {
        let subsets = || {
            (0..64).map(|bits| {
                (1..=6)
                    .filter(|tag| bits >> (tag - 1) & 1 == 1)
                    .collect::<BTreeSet<u64>>()
            })
        };
        for before in subsets() {
            for tags in subsets() {
                let (mut open, mut at_server) = (before.clone(), before.clone());
                for (tag, options) in take_acks(&mut open, tags.iter().rev().chain(&tags).copied().collect()) {
                    assert!(at_server.remove(&tag));
                    at_server.retain(|other| !options.multiple || *other > tag);
                }
                assert_eq!(at_server, &before - &tags);
                assert_eq!(open, at_server);
            }
        }
    }
}
