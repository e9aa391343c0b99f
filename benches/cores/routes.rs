//! Compares routes with a handwritten `match` and serde. Both run in the same consumer, and do nothing but add up numbers.

use std::time::{Duration, Instant};

use inbox::{BoxError, Consumer, Error, Handler, Inbox, Json, MemoryBroker, MemoryInbox, MemoryTx, Message, Routes};
use inbox_benches::measure;
use serde::Deserialize;
use tokio::runtime::Runtime;

type Tx = MemoryTx<u64>;

const EVENTS: [(&str, &str); 3] = [
    ("orders.created", r#"{"order":17,"customer":"customer-7","cents":250}"#),
    ("orders.paid", r#"{"order":17,"cents":250}"#),
    ("orders.cancelled", r#"{"order":17,"reason":"out of stock"}"#),
];

#[derive(Deserialize)]
struct Created {
    customer: String,
    cents: u64,
}

#[derive(Deserialize)]
struct Paid {
    cents: u64,
}

#[derive(Deserialize)]
struct Cancelled {
    reason: String,
}

async fn created(tx: &mut Tx, Json(order): Json<Created>) -> Result<(), BoxError> {
    add(tx, order.cents + order.customer.len() as u64).await
}

async fn paid(tx: &mut Tx, Json(order): Json<Paid>) -> Result<(), BoxError> {
    add(tx, order.cents).await
}

async fn cancelled(tx: &mut Tx, Json(order): Json<Cancelled>) -> Result<(), BoxError> {
    add(tx, order.reason.len() as u64).await
}

#[allow(clippy::unused_async, reason = "it stands for a statement")]
async fn add(tx: &mut Tx, amount: u64) -> Result<(), BoxError> {
    tx.apply(move |total| *total += amount);
    Ok(())
}

struct ByHand;

impl Handler<Tx> for ByHand {
    type Error = BoxError;

    async fn handle(&self, tx: &mut Tx, message: &Message) -> Result<(), BoxError> {
        let payload = &message.payload;
        match message.subject.as_str() {
            "orders.created" => created(tx, Json(serde_json::from_slice(payload).map_err(Error::poison)?)).await,
            "orders.paid" => paid(tx, Json(serde_json::from_slice(payload).map_err(Error::poison)?)).await,
            "orders.cancelled" => cancelled(tx, Json(serde_json::from_slice(payload).map_err(Error::poison)?)).await,
            _ => Err(Error::poison("unknown subject").into()),
        }
    }
}

pub(crate) fn compare() {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let routes = || {
        Routes::new(())
            .on("orders.created", created)
            .on("orders.paid", paid)
            .on("orders.cancelled", cancelled)
    };
    measure::compare(
        "a message through routes",
        100,
        3_000,
        |messages| time(&runtime, messages, routes()),
        |messages| time(&runtime, messages, ByHand),
    );
}

fn time(runtime: &Runtime, messages: u32, handler: impl Handler<Tx>) -> Duration {
    let broker = MemoryBroker::new();
    for (n, (subject, payload)) in (0..messages).zip(EVENTS.into_iter().cycle()) {
        broker.publish(subject, &n.to_string(), payload);
    }
    let inbox = Inbox::new(MemoryInbox::with_state(0), "billing").unwrap();
    let consumer = Consumer::new(broker.clone(), inbox).until(async move { broker.drained().await });
    let start = Instant::now();
    let counts = runtime.block_on(consumer.run_parallel(handler)).unwrap();
    assert_eq!(counts.processed, u64::from(messages));
    start.elapsed()
}
