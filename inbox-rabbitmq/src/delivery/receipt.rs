//! [`Deliveries`], the unacknowledged deliveries of one channel, and [`Receipt`], which identifies one of them.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::try_join_all;
use inbox_core::Result;
use lapin::Channel;
use lapin::message::Delivery;
use lapin::types::DeliveryTag;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::tags::Tags;
use crate::error::{cannot, unavailable};
use crate::message::withheld::Unreadable;

/// The maximum number of individual acks that we send without delay.
///
/// A cumulative ack covers all earlier deliveries, so we cannot use one while an earlier batch is still in progress.
/// Individual acks are costly, because a quorum queue writes each one to its log. If we would need more than this many,
/// we wait up to [`ACK_DELAY`] for the earlier batch to finish, so that one cumulative ack can cover both batches.
const MAX_SINGLE_ACKS: usize = 32;
const ACK_DELAY: Duration = Duration::from_millis(50);

/// The cap on nack delays, which prevents an overflow when a delay is added to the current time.
const YEAR: Duration = Duration::from_hours(365 * 24);

/// Identifies a delivery when it is acknowledged.
#[derive(Clone)]
pub struct Receipt {
    /// The channel that received the delivery. Delivery tags are per channel, so using this tag on another channel
    /// would ack a different message.
    owner: Weak<Deliveries>,
    pub(crate) delivery: Arc<Delivery>,
    pub(crate) unreadable: Option<Arc<Unreadable>>,
    /// How many times the consumer has nacked this delivery. We redeliver nacked messages from memory, so RabbitMQ's
    /// delivery count does not include these.
    pub(crate) nacks: u32,
}

impl Receipt {
    /// Returns the state of the channel that received this delivery. Fails if that channel has closed.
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

/// Omits the message, because it may contain sensitive data.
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
    tags: Mutex<Tags>,
    /// Nacked deliveries that await redelivery from memory, ordered by due time.
    delayed: Mutex<BTreeMap<(Instant, DeliveryTag), Receipt>>,
    /// Serializes the sending of acks. The server closes the channel if it receives an ack for a tag that an earlier
    /// cumulative ack already covered.
    sending: tokio::sync::Mutex<()>,
}

impl Deliveries {
    pub(crate) fn new(channel: Channel) -> Arc<Self> {
        Arc::new(Self {
            channel,
            tags: Mutex::default(),
            delayed: Mutex::default(),
            sending: tokio::sync::Mutex::default(),
        })
    }

    pub(crate) fn is_connected(&self) -> bool {
        self.channel.status().connected()
    }

    /// Registers deliveries as in progress, so that no cumulative ack covers them until they are finished.
    ///
    /// **Every** delivery on the channel must be registered, in order, before a fetch returns it. If tag 5 were
    /// missing, finishing tag 6 could send a cumulative ack that also acks the unprocessed tag 5.
    pub(crate) fn open<'a>(&self, receipts: impl Iterator<Item = &'a Receipt>) {
        let mut tags = self.tags.lock();
        // Skip nacked messages that we are redelivering from memory. Their tags were registered on the first delivery,
        // and may have been acked since. Registering such a tag again could ack it twice.
        for receipt in receipts.filter(|receipt| receipt.nacks == 0) {
            tags.open(receipt.tag());
        }
    }

    pub(crate) fn receipt(self: &Arc<Self>, delivery: Delivery, unreadable: Option<Unreadable>) -> Receipt {
        Receipt {
            owner: Arc::downgrade(self),
            delivery: Arc::new(delivery),
            unreadable: unreadable.map(Arc::new),
            nacks: 0,
        }
    }

    pub(crate) async fn ack(self: Arc<Self>, tags: Vec<DeliveryTag>) -> Result<()> {
        let last = self.tags.lock().finish(tags);
        self.send_acks(MAX_SINGLE_ACKS).await?;
        // `send_acks` may have held back some of these acks, to combine them later. Send them after `ACK_DELAY` at the
        // latest. Acks go out lowest tag first, so if the highest tag (`last`) was sent, all of them were.
        if let Some(last) = last.filter(|last| self.tags.lock().is_ack_pending(*last)) {
            tokio::spawn(async move {
                sleep(ACK_DELAY).await;
                if self.tags.lock().is_ack_pending(last) {
                    // Ignore errors, because the next fetch reports a broken channel.
                    let _ = self.flush().await;
                }
            });
        }
        Ok(())
    }

    /// Sends all deferred acks.
    pub(crate) async fn flush(&self) -> Result<()> {
        self.send_acks(usize::MAX).await
    }

    async fn send_acks(&self, max_single: usize) -> Result<()> {
        let _sending = self.sending.lock().await;
        let acks = self.tags.lock().take_acks(max_single);
        let sent = try_join_all(
            acks.into_iter()
                .map(|(tag, options)| self.channel.basic_ack(tag, options)),
        )
        .await;
        sent.map(drop).map_err(|error| cannot("acknowledge a message", error))
    }

    /// Keeps a nacked delivery in memory, so that a fetch returns it again after `delay`. We do not return it to
    /// RabbitMQ with `basic.nack`, which supports no delay and counts toward the queue's delivery limit.
    pub(crate) fn redeliver_after(&self, mut receipt: Receipt, delay: Duration) {
        receipt.nacks = receipt.nacks.saturating_add(1);
        let due = Instant::now() + delay.min(YEAR);
        self.delayed.lock().insert((due, receipt.tag()), receipt);
    }

    pub(crate) fn take_due(&self) -> Option<Receipt> {
        let mut delayed = self.delayed.lock();
        loop {
            let first = delayed.first_entry().filter(|first| first.key().0 <= Instant::now());
            let receipt = first?.remove();
            if self.tags.lock().is_open(receipt.tag()) {
                return Some(receipt);
            }
        }
    }
}
