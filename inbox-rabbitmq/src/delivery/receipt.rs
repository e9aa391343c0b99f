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

/// If a batch overtakes an earlier one, each of its messages needs an ack, which a quorum queue writes to its log. So
/// more than this many wait until one ack covers them all, but not longer than [`ACK_DELAY`].
const MAX_SINGLE_ACKS: usize = 32;
const ACK_DELAY: Duration = Duration::from_millis(50);

/// Used instead of longer delays, which cannot be added to the current time.
const YEAR: Duration = Duration::from_hours(365 * 24);

/// Identifies a delivery when it is acknowledged.
#[derive(Clone)]
pub struct Receipt {
    /// A receipt reaches only its own channel. On another one, its tag would acknowledge a different message.
    owner: Weak<Deliveries>,
    pub(crate) delivery: Arc<Delivery>,
    pub(crate) unreadable: Option<Arc<Unreadable>>,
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
    tags: Mutex<Tags>,
    /// Open deliveries after a nack, by the time at which they are due.
    delayed: Mutex<BTreeMap<(Instant, DeliveryTag), Receipt>>,
    /// Keeps acks in order. The server closes the channel if it gets a tag that an earlier ack has covered.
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

    /// **Every** delivery of the channel must pass through here, in order, before a fetch returns it. Otherwise, the
    /// ack of a later one covers it.
    pub(crate) fn open<'a>(&self, receipts: impl Iterator<Item = &'a Receipt>) {
        let mut tags = self.tags.lock();
        // A repeated delivery was opened before, and may be acknowledged by now.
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
        // Waiting tags leave from the lowest up, so the last one stands for all.
        if let Some(last) = last.filter(|last| self.tags.lock().is_ack_pending(*last)) {
            tokio::spawn(async move {
                sleep(ACK_DELAY).await;
                if self.tags.lock().is_ack_pending(last) {
                    // The next fetch reports a broken channel.
                    let _ = self.flush().await;
                }
            });
        }
        Ok(())
    }

    /// Sends the acks that wait.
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

    /// Repeats a delivery from memory. The server's own nack has no delay, and counts towards the delivery limit.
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
