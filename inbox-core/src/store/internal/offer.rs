//! [`Offer`]: lets a store give a new message to a consumer in its own process, instead of notifying every instance.

use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};

use tokio::sync::{Notify, oneshot};

use crate::message::MessageId;

tokio::task_local! {
    static SLOT: Arc<OfferSlot>;
}

/// Notifies all instances that the consumer group has a due message.
pub type NotifyAll = Arc<dyn Fn() + Send + Sync>;

/// An *offer* tells one consumer about a message that its own process enqueued, once the transaction has ended.
///
/// The other instances have not been notified yet. The store notifies them if the consumer drops the offer, or does not
/// accept it promptly. So a consumer that is stuck or gone cannot hide a message from them.
pub struct Offer {
    id: MessageId,
    accepted: oneshot::Sender<()>,
    notify_all: NotifyAll,
}

impl Offer {
    /// Returns the offer, and a receiver that gets a value if the consumer accepts it.
    pub fn new(id: MessageId, notify_all: NotifyAll) -> (Self, oneshot::Receiver<()>) {
        let (accepted, response) = oneshot::channel();
        let offer = Self {
            id,
            accepted,
            notify_all,
        };
        (offer, response)
    }

    /// Returns the message's id. The message does not exist if the transaction rolled back.
    pub const fn id(&self) -> MessageId {
        self.id
    }

    /// Returns the function to call if the consumer later gives the message back to the store.
    pub fn notify_all(&self) -> NotifyAll {
        Arc::clone(&self.notify_all)
    }

    /// Tells the store that a worker has started the message, so that no other instance needs to hear of it.
    pub fn accept(self) {
        let _ = self.accepted.send(());
    }
}

impl fmt::Debug for Offer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Offer").field("id", &self.id).finish_non_exhaustive()
    }
}

/// Passes offers from a store to one consumer. Holds only the latest offer.
#[derive(Debug, Default)]
pub struct OfferSlot {
    offer: Mutex<Option<Offer>>,
    filled: Notify,
}

impl OfferSlot {
    /// Runs a call of [`Pending::listen`](crate::Pending::listen), in which [`current`](Self::current) returns this
    /// slot. Unlike an additional trait method, this also works through an application's wrapper around the store.
    pub fn scope<F: Future>(self: &Arc<Self>, listen: F) -> impl Future<Output = F::Output> + use<F> {
        SLOT.scope(Arc::clone(self), listen)
    }

    /// Returns the slot of the consumer that is calling `listen`, or `None` if the caller does not handle offers.
    pub fn current() -> Option<Arc<Self>> {
        SLOT.try_with(Arc::clone).ok()
    }

    /// Stores an offer, and drops the previous one if the consumer has not read it.
    pub fn put(&self, offer: Offer) {
        *self.offer.lock().unwrap_or_else(PoisonError::into_inner) = Some(offer);
        self.filled.notify_one();
    }

    /// Waits for the next offer. Cancel safe.
    pub async fn next(&self) -> Offer {
        loop {
            self.filled.notified().await;
            if let Some(offer) = self.offer.lock().unwrap_or_else(PoisonError::into_inner).take() {
                return offer;
            }
        }
    }
}
