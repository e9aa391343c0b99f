//! What `write.rs` stores, and `check.rs` expects.

#[path = "recipes.rs"]
mod recipes;

use std::time::Duration;

use inbox_consumer::{Consumer, ConsumerCounts, IdSource, MemoryBroker, Outbox};
use inbox_core::{BoxError, Error, Headers, Inbox, Message, MessageId, NewMessage, Transactions};

pub(crate) const GROUP: &str = "billing";
pub(crate) const ANSWER: &[u8] = b"\x00\xff201 Created";
pub(crate) const ERROR: &str = "no such product";

/// The errors with which these commits mark a message that may have effects.
pub(crate) const SIGNS: [&str; 6] = [
    "effects of this message may be stored, so check them before you retry it",
    "do not retry, because a later delivery was processed",
    "; the other commands ran",
    "the handler ended the transaction with its own COMMIT",
    "only some of the handler's changes may be stored",
    "the transaction has already ended, because the handler ran COMMIT",
];

/// The messages of the broker. The part before the slash is the ordering key.
pub(crate) const DELIVERED: [&str; 8] = [
    "a/published",
    "b/done-1",
    "b/done-2",
    "c/waiting",
    "c/behind-1",
    "c/behind-2",
    "d/dead",
    "e/discarded",
];

pub(crate) fn id(name: &str) -> MessageId {
    MessageId::new(name).unwrap()
}

pub(crate) fn key(name: &str) -> String {
    name.split('/').next().unwrap().into()
}

pub(crate) fn payload(name: &str) -> Vec<u8> {
    [b"\x00\xff", name.as_bytes()].concat()
}

pub(crate) fn follow_up<S: Transactions>(outbox: &Outbox<S>, cause: &Message) -> NewMessage {
    let invoice = recipes::follow_up(outbox, cause, "invoices", &cause.payload).unwrap();
    invoice.ordering_key(key(&cause.original_id))
}

/// Delivers the messages, and runs a consumer until it has acknowledged them and `is_done` returns true. The handler
/// returns the result of `run`, and sends a follow-up if that is `Ok`.
pub(crate) async fn consume<S: Transactions>(
    inbox: &Inbox<S>,
    names: &[&str],
    is_done: fn(ConsumerCounts) -> bool,
    run: fn(&str) -> Result<(), Error>,
) -> ConsumerCounts {
    let (broker, outbox) = (
        MemoryBroker::new().ids(IdSource::header("Id")),
        Outbox::new(inbox).unwrap(),
    );
    for name in names {
        let headers = Headers::from_iter([("Id", *name), ("Shop", "Zürich")]);
        broker.publish_with_headers("orders", headers, payload(name));
    }
    let hour = Duration::from_secs(3600);
    let consumer = Consumer::new(broker.clone(), inbox.clone())
        .in_order_of(|message| key(&message.original_id))
        .backoff(hour, hour);
    let counts = consumer.counts();
    let done = async move {
        broker.drained().await;
        while !is_done(counts.get()) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let handler = async |tx: &mut S::Tx, message: &Message| {
        run(&message.original_id)?;
        outbox.send(tx, follow_up(&outbox, message)).await?;
        Ok::<_, BoxError>(())
    };
    Box::pin(consumer.until(done).run(handler)).await.unwrap()
}
