//! [`Outbox`]: sends messages in a transaction of the store.
//!
//! Outgoing messages are stored as pending messages, and the [`Relay`] is a consumer whose only source is the store.

mod destinations;
mod drain;
mod failure;
mod families;
mod publish;
mod relay;
mod sampler;
mod settle;

use std::fmt;

use inbox_core::for_consumers::ordered::{IdOrder, number_of, with_number};
use inbox_core::{
    Cancellation, EnqueueIn, Enqueued, Error, ErrorKind, Inbox, Message, MessageId, NewMessage, PendingCounts, Result,
    Timer, Transactions, for_consumers,
};

pub(crate) use self::drain::drained;
pub use self::relay::Relay;
use crate::broker::publisher::Publisher;
use crate::group::outbox_mark;
use crate::stored_texts::FOLLOW_UP_ORIGIN;

/// The maximum id length that all brokers support, in bytes. A longer id is replaced by its UUID form.
const MAX_ID_BYTES: usize = 255;

/// Sends messages in a transaction of the store. A [`Relay`] publishes them if, and only if, the transaction commits.
///
/// **Publishing is at least once.** Duplicates have the same id, so the receiver's inbox applies the effect once.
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
    /// Creates the outbox for an inbox.
    ///
    /// Outgoing messages are kept in the same store, in a separate group: the outbox of `billing` uses
    /// `billing-outbox`. A [`Consumer`](crate::Consumer) fails to start on that group.
    ///
    /// With the `metrics` feature, and if called inside a tokio runtime, this starts reporting the number and age of
    /// unpublished messages, even if no relay runs. Reporting stops once the outbox is both dropped and empty.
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

    /// Gives [ordered ids](MessageId::ordered) to follow-ups, and to timers without an explicit [id](Timer::id). Ids
    /// that sort by time or sequence number keep large tables fast, here and at the receivers.
    ///
    /// The id sorts by the number of the message's *cause*, the incoming message whose handler created it:
    ///
    /// - If the cause has a UUIDv7, the number is its timestamp, in milliseconds since 1970.
    /// - If the cause has an ordered id, the number is the one in that id.
    /// - Any other cause has no number, and the outgoing id stays unordered.
    ///
    /// The outgoing id also stays unordered if the number is below `first`. Use 0 for a new outbox.
    ///
    /// **For an existing outbox, choose a constant that causes reach only after the deployment**, such as tomorrow's
    /// timestamp if their ids are UUIDv7, and never change it. After a database restore, old causes may be processed
    /// again. Their follow-ups must get the same unordered ids as before, or receivers would not recognize them as
    /// duplicates.
    ///
    /// All processes need the same setting. A relay warns at startup if the setting has changed.
    #[must_use]
    pub const fn ordered_ids_from(mut self, first: u64) -> Self {
        self.order = IdOrder::Ordered { first, end: first };
        self
    }

    /// Returns the inbox that holds the unpublished messages, to count, retry or discard them.
    pub const fn inbox(&self) -> &Inbox<S> {
        &self.inbox
    }

    /// Creates a *follow-up*: a message that results from `cause` and continues its trace. Give it a
    /// [subject](NewMessage::subject), or pass an empty payload and call [`NewMessage::with_typed`].
    ///
    /// The id is derived from the outbox's group, the id of `cause`, and `name`. **Give each follow-up of one cause its
    /// own name**, such as `invoice` or `item-3`, also across consumer groups that share the outbox. If two different
    /// follow-ups have one name, [`send`](Self::send) fails for the second.
    ///
    /// `cause` may be processed again, for example after a database restore, and send the follow-up a second time. The
    /// id is then the same, so the outbox recognizes the duplicate even if its payload differs, for example in a
    /// timestamp. So does a receiver that reads this id, rather than another header or a payload field.
    ///
    /// The outbox can tell these two cases apart only in a handler that a [`Consumer`](crate::Consumer),
    /// [`Inbox::process`] or [`Inbox::process_batch`] runs. Elsewhere, or if version 0.1 sent the first follow-up,
    /// `send` fails in both.
    pub fn follow_up_as(&self, cause: &Message, name: &str, payload: impl Into<Vec<u8>>) -> NewMessage {
        let origin = format!("{}/{}", self.inbox.group().as_str(), cause.id);
        // `from_parts` rejects blank parts, which the label `name:` rules out.
        let id = MessageId::from_parts([origin, format!("name:{name}")]);
        let mut message = Message::new(id.unwrap_or_else(|_| unreachable!("no part is blank")), payload);
        self.inherit_id_order(cause.id, &mut message);
        message.continue_trace(Some(cause));
        message.origin = format!("{FOLLOW_UP_ORIGIN}{}", cause.id);
        NewMessage::from(message).with_follow_up_id()
    }

    fn inherit_id_order(&self, cause: MessageId, message: &mut Message) {
        if let Some(number) = number_of(cause).filter(|number| self.order.applies_to(*number)) {
            message.id = with_number(message.id, number);
            message.original_id = message.id.to_string();
        }
    }

    /// Stores an outgoing message in `tx`, which can be a store transaction or, for PostgreSQL and MySQL, your driver's
    /// own transaction.
    ///
    /// The outbox remembers each id until its record is purged, for example after the [retention
    /// period](Relay::retention). Sending the same message again stores nothing and returns [`Enqueued::Duplicate`]. A
    /// different message with that id fails, as in [`Inbox::enqueue`].
    ///
    /// The [ordering key](NewMessage::ordering_key()) is also published as the message's [key](Message::key). With the
    /// `opentelemetry` feature, the message continues the current trace.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::InvalidInput`] if the message has no subject, or a [generated id](NewMessage::job).
    /// - [`ErrorKind::PayloadMismatch`] if the id belongs to a different message, unless this one has
    ///   [`first_wins`](NewMessage::first_wins) set or repeats a [follow-up](Self::follow_up_as). `tx` is then
    ///   unchanged and still usable.
    /// - The errors of [`Inbox::enqueue`].
    ///
    /// After any other error, or if you drop the future, roll back `tx`.
    pub async fn send<T: Send>(&self, tx: &mut T, outgoing: NewMessage) -> Result<Enqueued>
    where
        S: EnqueueIn<T>,
    {
        self.inbox.enqueue(tx, self.prepare(outgoing)?).await
    }

    /// Like [`send`](Self::send), but stores many messages in a few round trips. Returns one result per message.
    /// Messages with the same ordering key keep their order.
    ///
    /// # Errors
    ///
    /// Errors and cancel safety are the same as for [`send`](Self::send). One id conflict fails the whole call. After
    /// any error, `tx` may contain some of the messages, so roll it back.
    pub async fn send_batch<T: Send>(&self, tx: &mut T, outgoing: impl Into<Vec<NewMessage>>) -> Result<Vec<Enqueued>>
    where
        S: EnqueueIn<T>,
    {
        self.inbox.enqueue_batch(tx, self.prepare_all(outgoing.into())?).await
    }

    /// Like [`send_batch`](Self::send_batch), but reports each id conflict in its message's result. The other messages
    /// are sent, and `tx` remains usable.
    ///
    /// **Inspect every result.** `?` alone drops these errors, and with them the messages.
    ///
    /// # Errors
    ///
    /// Other errors and cancel safety are the same as for [`send_batch`](Self::send_batch).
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

    /// Sets a timer whose message a relay publishes when it is due. Works like [`Inbox::set_timer`], but timer names
    /// are separate from the inbox's. Receivers can read the [due time](Message::due_at).
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::InvalidInput`] if the timer has no subject. Other errors and cancel safety are the same as
    /// for [`Inbox::set_timer`].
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

    /// Cancels one of this outbox's timers, like [`Inbox::cancel_timer`]. If publishing has already started, the
    /// message cannot be recalled, and the result is [`Cancellation::Interrupted`].
    ///
    /// # Errors
    ///
    /// Errors and cancel safety are the same as for [`Inbox::cancel_timer`].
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
    /// Errors and cancel safety are the same as for [`Inbox::cancel`].
    pub async fn cancel<T: Send>(&self, tx: &mut T, id: MessageId) -> Result<Cancellation>
    where
        S: EnqueueIn<T>,
    {
        self.inbox.cancel(tx, id).await
    }

    fn prepare_all(&self, outgoing: Vec<NewMessage>) -> Result<Vec<NewMessage>> {
        outgoing.into_iter().map(|message| self.prepare(message)).collect()
    }

    /// Validates an outgoing message, and sets the id string and the headers that the relay will publish with it.
    fn prepare(&self, mut outgoing: NewMessage) -> Result<NewMessage> {
        if outgoing.has_generated_id() {
            let text = "cannot send a message with a generated id, because receivers would not recognize the event if \
                        it is sent again; give it a stable id with `NewMessage::typed` or `Outbox::follow_up_as`";
            return Err(Error::new(ErrorKind::InvalidInput, text));
        }
        let message = &mut outgoing.message;
        if message.subject.trim().is_empty() {
            let text = "cannot send a message without a subject; set its subject, topic or routing key with `subject`";
            return Err(Error::new(ErrorKind::InvalidInput, text));
        }
        // The relay publishes the string `original_id`, and receivers compute the UUID `id` from that string. If the
        // string is too long or would give a different UUID, publish the UUID itself. For example, a forwarded
        // message's UUID may have been computed from several fields, of which `original_id` is only one.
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

    /// Waits until every committed message is confirmed by the broker, is a dead letter, or waits behind a dead letter
    /// with its ordering key. Returns the final counts.
    ///
    /// This also waits for delayed messages, and keeps waiting through outages. A relay must be running. Cancel safe.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::NoDestination`] if all that is left to publish waits for a missing topic, stream or binding, or
    ///   behind such a message. The relay first tries each destination again, which can take two minutes. The messages
    ///   stay in the outbox.
    /// - Errors of the store that are not [retryable](Error::is_retryable).
    pub async fn drained(&self) -> Result<PendingCounts> {
        drained(&for_consumers::erase(&self.inbox)).await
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
