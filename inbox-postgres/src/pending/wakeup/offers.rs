//! Which messages we may [offer](Offer), and to which consumers in this process.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use inbox_core::MessageId;
use inbox_core::store::internal::Offer;
use parking_lot::Mutex;

use super::Topic;

/// The due messages that a notification stands for.
#[derive(Clone, Copy)]
pub(crate) enum Messages {
    /// A single new message, which we may offer to a consumer in this process.
    One(MessageId),
    /// Messages that every instance should hear about: several, so that instances share the work, or one that this
    /// process's consumer did not run.
    ForAll,
}

impl Messages {
    /// Returns `None` if there are no ids.
    pub(crate) fn of(mut ids: impl Iterator<Item = MessageId>) -> Option<Self> {
        let first = ids.next()?;
        Some(ids.next().map_or(Self::One(first), |_| Self::ForAll))
    }
}

/// Passes an offer to a consumer.
pub(super) type Recipient = dyn Fn(Offer) + Send + Sync;

#[derive(Default)]
pub(super) struct LocalConsumers(Mutex<HashMap<Topic, Vec<Weak<Recipient>>>>);

impl LocalConsumers {
    /// Registers a consumer until the returned value is dropped.
    pub(super) fn register(&self, topic: Topic, recipient: impl Fn(Offer) + Send + Sync + 'static) -> Arc<Recipient> {
        let recipient: Arc<Recipient> = Arc::new(recipient);
        let mut topics = self.0.lock();
        topics.retain(|_, recipients| {
            recipients.retain(|recipient| recipient.strong_count() > 0);
            !recipients.is_empty()
        });
        topics.entry(topic).or_default().push(Arc::downgrade(&recipient));
        recipient
    }

    /// Returns the topic's consumer, if it has exactly one. With several, a consumer could not tell that another has
    /// dequeued the message and cannot run it.
    pub(super) fn find(&self, topic: Topic) -> Option<Arc<Recipient>> {
        let topics = self.0.lock();
        let mut recipients = topics.get(&topic)?.iter().filter_map(Weak::upgrade);
        recipients.next().filter(|_| recipients.next().is_none())
    }
}
