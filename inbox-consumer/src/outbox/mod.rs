//! [`Outbox`]: sends messages in a transaction of the store.
//!
//! A message to send is a pending message, and the [`Relay`] is a consumer whose only source is the store.

mod destinations;
mod families;
mod publish;
mod relay;
mod sampler;
mod settle;

use std::fmt;
use std::time::Duration;

use inbox_core::for_consumers::ordered::{IdOrder, number_of, with_number};
use inbox_core::{
    Cancellation, EnqueueIn, Enqueued, Error, ErrorKind, Inbox, Message, MessageId, NewMessage, PendingCounts, Result,
    Timer, Transactions, for_consumers,
};
use tokio::time::{Instant, sleep};

pub use self::relay::Relay;
use crate::broker::publisher::Publisher;
use crate::engine::store::{AnyInbox, with_store_timeout};
use crate::group::outbox_mark;
use crate::stored_texts::FOLLOW_UP_ORIGIN;

/// The longest id that all brokers can carry, in bytes. A longer one is sent as its UUID.
const MAX_ID_BYTES: usize = 255;

/// Sends messages in a transaction of the store. A [`Relay`] publishes them if, and only if, the transaction commits.
///
/// **Publishing is at least once.** Every copy of a message has the same id, so the receiver's inbox applies its effect
/// once.
///
/// ```
/// use inbox_consumer::{Consumer, MemoryBroker, Outbox};
/// use inbox_core::{BoxError, Inbox, MemoryInbox};
///
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> inbox_core::Result<()> {
/// let (orders, invoices) = (MemoryBroker::new(), MemoryBroker::new());
/// orders.publish("orders.created", "order-17", "250");
///
/// let inbox = Inbox::new(MemoryInbox::with_state(0), "billing")?;
/// let outbox = Outbox::new(&inbox)?;
/// # let (drained, sent) = (orders.clone(), invoices.clone());
/// let consumer = Consumer::new(orders, inbox)
/// #   .until(async move { drained.drained().await })
///     .run(async |tx, order| {
///         tx.apply(|invoices| *invoices += 1);
///         outbox.send(tx, outbox.follow_up_as(order, "invoice", "invoice-17").subject("invoices.created")).await?;
///         Ok::<_, BoxError>(())
///     });
/// let relay = outbox.relay(invoices.clone())
/// #   .until(async move { while sent.unacknowledged() == 0 { tokio::task::yield_now().await } })
///     .run();
/// tokio::try_join!(consumer, relay)?;
/// assert_eq!(invoices.unacknowledged(), 1);
/// # Ok(()) }
/// ```
pub struct Outbox<S> {
    inbox: Inbox<S>,
    order: IdOrder,
}

impl<S: Transactions> Outbox<S> {
    /// Creates the outbox of an inbox. Its messages are in the same store, in a group of their own: that of `billing` is
    /// `billing-outbox`. A [`Consumer`](crate::Consumer) refuses to run for that group.
    ///
    /// With the feature `metrics`, and inside a tokio runtime, the numbers and ages of the unpublished messages are reported
    /// from now on, even if no relay runs. That ends when the outbox is dropped and has no messages.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::InvalidInput`] if the group's name would be too long.
    pub fn new(inbox: &Inbox<S>) -> Result<Self> {
        let inbox = inbox.for_group(format!("{}{}", inbox.group().as_str(), outbox_mark::SUFFIX))?;
        for_consumers::meter::record_in_background(&inbox);
        Ok(Self {
            inbox,
            order: IdOrder::Unordered,
        })
    }

    /// Gives [ordered ids](MessageId::ordered) to follow-ups, and to timers without an [id](Timer::id), so that large tables
    /// stay fast here and at the receivers. They take the time or number of their cause, if that has a UUIDv7 or an ordered id.
    ///
    /// This applies to causes from the number `first` on, which is 0 for a new outbox. **Otherwise, choose a constant that
    /// causes reach only after the deployment**, and keep it. If an earlier cause runs again after a restore, its follow-ups
    /// then get the ids that receivers know. Times are in milliseconds since 1970.
    ///
    /// All processes need the same setting. A relay warns at its start if the setting has changed.
    #[must_use]
    pub const fn ordered_ids_from(mut self, first: u64) -> Self {
        self.order = IdOrder::Ordered { first, end: first };
        self
    }

    /// Returns the inbox that holds the unpublished messages, to count, retry or discard them.
    pub const fn inbox(&self) -> &Inbox<S> {
        &self.inbox
    }

    /// Creates a message that results from `cause`, and continues its trace. Give it a [subject](NewMessage::subject).
    ///
    /// The id is derived from the outbox's group, the id of `cause`, and `name`. So if `cause` runs again after a restore,
    /// receivers recognize the message, even if its payload has another timestamp. **Give each follow-up of one cause its own
    /// name**, such as `invoice` or `item-3`.
    pub fn follow_up_as(&self, cause: &Message, name: &str, payload: impl Into<Vec<u8>>) -> NewMessage {
        let mut follow_up = self.derive_follow_up(cause, [format!("name:{name}").into_bytes()], payload.into());
        follow_up.message.origin = format!("{FOLLOW_UP_ORIGIN}{}", cause.id);
        follow_up
    }

    fn derive_follow_up<const N: usize>(
        &self,
        cause: &Message,
        labelled: [Vec<u8>; N],
        payload: Vec<u8>,
    ) -> NewMessage {
        // The labels keep each part from being blank.
        let origin = format!("{}/{}", self.inbox.group().as_str(), cause.id).into_bytes();
        let id = MessageId::from_parts([origin].into_iter().chain(labelled));
        let mut message = Message::new(id.unwrap_or_else(|_| unreachable!("no part is blank")), payload);
        self.inherit_id_order(cause.id, &mut message);
        message.continue_trace(Some(cause));
        message.into()
    }

    fn inherit_id_order(&self, cause: MessageId, message: &mut Message) {
        if let Some(number) = number_of(cause).filter(|number| self.order.applies_to(*number)) {
            message.id = with_number(message.id, number);
            message.original_id = message.id.to_string();
        }
    }

    /// Like [`follow_up_as`](Self::follow_up_as), but the id is derived from the subject and the payload instead of a name. So
    /// [`send`](Self::send) refuses a second follow-up that differs only in headers, key or delay.
    #[deprecated(
        note = "use `follow_up_as`; after a restore, a payload that differs would reach receivers under a new id"
    )]
    pub fn follow_up(&self, cause: &Message, subject: impl Into<String>, payload: impl Into<Vec<u8>>) -> NewMessage {
        if cause.is_reread() {
            tracing::warn!(
                group = %self.inbox.group(),
                cause = cause.original_id,
                "this message runs again after lost commits; if its follow-up has another payload than before, receivers \
                 process both. Use `follow_up_as`"
            );
        }
        let (subject, payload) = (subject.into(), payload.into());
        let labelled = [
            format!("subject:{subject}").into_bytes(),
            [b"payload:", &payload[..]].concat(),
        ];
        self.derive_follow_up(cause, labelled, payload)
            .subject(subject)
            .with_derived_id()
    }

    /// Stores a message in `tx`, which is a transaction of the store, or of your driver for PostgreSQL or MySQL.
    /// An id is sent once, for as long as its record is [kept](Relay::retention). If the id belongs to a different
    /// message, the result is still [`Enqueued::Duplicate`], with a warning and the metric `inbox.id_conflicts`.
    /// [`send_checked`](Self::send_checked) fails instead.
    ///
    /// The [ordering key](NewMessage::ordering_key()) is also published as the message's [key](Message::key). With the
    /// feature `opentelemetry`, the message continues the current trace.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::InvalidInput`] if the message has no subject, [`ErrorKind::PayloadMismatch`] if it is a
    /// [follow-up](Self::follow_up) whose id belongs to a different one, and the errors of [`Inbox::enqueue`]. After an error,
    /// or if you drop the future, roll back `tx`.
    pub async fn send<T: Send>(&self, tx: &mut T, outgoing: NewMessage) -> Result<Enqueued>
    where
        S: EnqueueIn<T>,
    {
        let message_id = outgoing.message.id;
        let sent = self.inbox.enqueue(tx, self.prepare(outgoing)?).await?;
        if sent == Enqueued::Duplicate {
            tracing::warn!(
                group = %self.inbox.group(),
                %message_id,
                "not sending a message whose id was sent before; if it is a different one, give it its own id"
            );
        }
        Ok(sent)
    }

    /// Like [`send`](Self::send), but fails if the id belongs to a different message, as [`Inbox::enqueue_checked`] does.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::PayloadMismatch`] in that case, after which `tx` is unchanged and still works. Otherwise, it has
    /// the same errors as [`send`](Self::send), and is as cancel safe.
    pub async fn send_checked<T: Send>(&self, tx: &mut T, outgoing: NewMessage) -> Result<Enqueued>
    where
        S: EnqueueIn<T>,
    {
        self.inbox.enqueue_checked(tx, self.prepare(outgoing)?).await
    }

    /// Like [`send`](Self::send) for many messages, but in few round trips. Returns one answer per message. Messages with the
    /// same ordering key keep their order.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`send`](Self::send), and is as cancel safe. After an error, `tx` may contain some of the
    /// messages, so roll it back.
    pub async fn send_batch<T: Send>(&self, tx: &mut T, outgoing: impl Into<Vec<NewMessage>>) -> Result<Vec<Enqueued>>
    where
        S: EnqueueIn<T>,
    {
        let sent = self.inbox.enqueue_batch(tx, self.prepare_all(outgoing.into())?).await?;
        let messages = sent.iter().filter(|sent| **sent == Enqueued::Duplicate).count();
        if messages > 0 {
            tracing::warn!(
                group = %self.inbox.group(),
                messages,
                "not sending messages whose ids were sent before; if they are different ones, give each its own id"
            );
        }
        Ok(sent)
    }

    /// Like [`send_batch`](Self::send_batch), but a message whose id belongs to a different one gets the error of
    /// [`send_checked`](Self::send_checked) as its answer. The other messages are sent, and `tx` still works.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`send_batch`](Self::send_batch), and is as cancel safe.
    pub async fn send_batch_checked<T: Send>(
        &self,
        tx: &mut T,
        outgoing: impl Into<Vec<NewMessage>>,
    ) -> Result<Vec<Result<Enqueued>>>
    where
        S: EnqueueIn<T>,
    {
        self.inbox
            .enqueue_batch_checked(tx, self.prepare_all(outgoing.into())?)
            .await
    }

    /// Sets a timer whose message a relay publishes when it is due. It works like [`Inbox::set_timer`], and its names are
    /// separate from those of the inbox. Receivers get its [due time](Message::due_at).
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::InvalidInput`] if the timer has no subject. Otherwise, it has the same errors as
    /// [`Inbox::set_timer`], and is as cancel safe.
    pub async fn set_timer<T: Send>(&self, tx: &mut T, timer: Timer) -> Result<()>
    where
        S: EnqueueIn<T>,
    {
        let cause = timer.cause();
        let timer = timer.with_message(|mut outgoing| {
            if let Some(cause) = cause {
                self.inherit_id_order(cause, &mut outgoing.message);
            }
            self.prepare(outgoing)
        })?;
        self.inbox.set_timer(tx, timer).await
    }

    /// Cancels a timer of this outbox, like [`Inbox::cancel_timer`]. A publication that has begun cannot be recalled, and the
    /// answer is then [`Cancellation::Interrupted`].
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Inbox::cancel_timer`], and is as cancel safe.
    pub async fn cancel_timer<T: Send>(&self, tx: &mut T, name: &str) -> Result<Cancellation>
    where
        S: EnqueueIn<T>,
    {
        self.inbox.cancel_timer(tx, name).await
    }

    /// Like [`cancel_timer`](Self::cancel_timer), for a message that was [sent](Self::send), usually with a delay.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Inbox::cancel`], and is as cancel safe.
    pub async fn cancel<T: Send>(&self, tx: &mut T, id: MessageId) -> Result<Cancellation>
    where
        S: EnqueueIn<T>,
    {
        self.inbox.cancel(tx, id).await
    }

    fn prepare_all(&self, outgoing: Vec<NewMessage>) -> Result<Vec<NewMessage>> {
        outgoing.into_iter().map(|message| self.prepare(message)).collect()
    }

    /// Returns a message as the relay needs it.
    fn prepare(&self, mut outgoing: NewMessage) -> Result<NewMessage> {
        let message = &mut outgoing.message;
        if message.subject.trim().is_empty() {
            let text = "cannot send a message without a subject; set its subject, topic or routing key with `subject`";
            return Err(Error::new(ErrorKind::InvalidInput, text));
        }
        // Receivers derive the id from this text. That of a forwarded message may be only a part of its id.
        if message.original_id.len() > MAX_ID_BYTES || MessageId::new(&message.original_id).ok() != Some(message.id) {
            message.original_id = message.id.to_string();
        }
        if let Some(key) = &outgoing.ordering_key {
            message.headers.remove(Message::KEY_HEADER);
            message.headers.push(Message::KEY_HEADER, key.as_str());
        }
        message.headers.remove(Message::REREAD_HEADER);
        message.continue_trace(None);
        outbox_mark::add(message, self.inbox.group());
        Ok(outgoing)
    }

    /// Creates a relay that publishes this outbox's messages. Any number of relays can share the work, in any processes.
    pub fn relay<P: Publisher>(&self, publisher: P) -> Relay<P, S> {
        Relay::new(publisher, self.inbox.clone(), self.order)
    }

    /// Waits until each committed message is confirmed by the broker or a dead letter, and returns the counts. This
    /// includes delayed messages, and outlasts outages. A relay must be running. Cancel safe.
    ///
    /// # Errors
    ///
    /// Returns errors of the store that are not [retryable](Error::is_retryable).
    pub async fn drained(&self) -> Result<PendingCounts> {
        drained(&for_consumers::erase(&self.inbox)).await
    }
}

/// See [`Outbox::drained`].
pub(crate) async fn drained(inbox: &AnyInbox) -> Result<PendingCounts> {
    // Nothing can be sent through a store without pending messages.
    let Some(store) = inbox.store().pending() else {
        return Ok(PendingCounts::default());
    };
    loop {
        let started = Instant::now();
        match with_store_timeout(inbox, store.count_pending(inbox.group())).await {
            Ok(counts) if counts.waiting + counts.running == 0 => return Ok(counts),
            Err(error) if !error.is_retryable() => return Err(error),
            // Counting a large backlog is slow, and should leave the store to the relay.
            _ => sleep((10 * started.elapsed()).clamp(Duration::from_millis(20), Duration::from_secs(5))).await,
        }
    }
}

impl<S> Clone for Outbox<S> {
    fn clone(&self) -> Self {
        Self {
            inbox: self.inbox.clone(),
            order: self.order,
        }
    }
}

impl<S> fmt::Debug for Outbox<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Outbox").field(&self.inbox).finish()
    }
}
