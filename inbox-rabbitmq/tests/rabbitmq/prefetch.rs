//! The default prefetch, and consumers whose deliveries wait in memory.

use std::future::pending;
use std::time::Duration;

use async_trait::async_trait;
use inbox_consumer::{Consumer, Route, Routes};
use inbox_core::{
    BoxError, Claim, ConsumerGroup, Delivery, Inbox, InboxStore, MemoryInbox, MemoryTx, Result, Transactions,
};
use inbox_rabbitmq::{Queue, RabbitMq};
use inbox_test_support::Logs;
use tracing::Level;

use crate::support::{Orders, PATIENCE, WAIT, number};

/// A store that implements only the required methods.
struct WithoutPending(MemoryInbox);

#[async_trait]
impl InboxStore for WithoutPending {
    type Tx = MemoryTx<()>;

    async fn try_claim(&self, tx: &mut Self::Tx, group: &ConsumerGroup, delivery: Delivery) -> Result<Claim> {
        self.0.try_claim(tx, group, delivery).await
    }
}

#[async_trait]
impl Transactions for WithoutPending {
    async fn begin(&self) -> Result<Self::Tx> {
        self.0.begin().await
    }

    async fn commit(&self, tx: Self::Tx) -> Result<()> {
        self.0.commit(tx).await
    }

    async fn rollback(&self, tx: Self::Tx) -> Result<()> {
        self.0.rollback(tx).await
    }
}

fn consumer(broker: RabbitMq) -> Consumer<RabbitMq, MemoryInbox> {
    Consumer::new(broker, Inbox::new(MemoryInbox::new(), "billing").unwrap())
}

async fn succeed(_: &mut MemoryTx<()>, (): ()) -> Result<(), BoxError> {
    Ok(())
}

async fn never_finish(_: &mut MemoryTx<()>, (): ()) -> Result<(), BoxError> {
    pending().await
}

/// Runs a consumer until it subscribes, and checks the prefetch that it logs.
async fn assert_prefetch(consumer: Consumer<RabbitMq, impl Transactions<Tx = MemoryTx<()>>>, route: Route, want: u16) {
    let (logs, _collecting) = Logs::collect(&[("inbox_rabbitmq", Level::INFO)]);
    let watched = logs.clone();
    let subscribed = WAIT.until("a subscription", move || watched.count_lines(&["subscribed"]) > 0);
    let run = consumer
        .until(subscribed)
        .run_parallel(Routes::new(()).on(route, succeed));
    run.await.unwrap();
    let text = logs.take_text();
    assert!(text.contains(&format!("prefetch={want} ")), "expected {want}: {text}");
}

#[tokio::test]
async fn default_follows_the_batch_size_concurrency_and_prefetch_of_the_consumer() {
    let orders = Orders::new(Queue::classic).await;
    for (batch, concurrency, prefetch, expected) in [
        (1, 1, None, 16),
        (1, 1, Some(1), 16),
        (1, 8, None, 16),
        (1, 16, None, 64),
        (1, 200, None, 201),
        (1, 1, Some(2), 32),
        (4, 1, None, 64),
        (10, 1, None, 100),
        (100, 1, None, 400),
        (100, 8, None, 900),
        (100, 64, None, 2_000),
        (1_000, 16, None, 4_000),
        (250, 3, Some(1_000), 4_000),
        (1, 1, Some(usize::MAX), u16::MAX),
    ] {
        let mut consumer = consumer(orders.broker().await).batch(batch).concurrency(concurrency);
        if let Some(prefetch) = prefetch {
            consumer = consumer.prefetch(prefetch);
        }
        assert_prefetch(consumer, "orders".into(), expected).await;
    }
}

#[tokio::test]
async fn explicit_prefetch_wins_and_ordered_default_is_500() {
    let orders = Orders::new(Queue::classic).await;
    let explicit = consumer(orders.broker().await.prefetch(3)).concurrency(8);
    assert_prefetch(explicit, "orders".into(), 3).await;
    let orders = Orders::new(Queue::classic).await;
    let ordered = consumer(orders.broker().await).in_order_of_keys();
    assert_prefetch(ordered, "orders".into(), 500).await;
}

#[tokio::test]
async fn default_is_100_with_a_limit_or_without_pending() {
    let orders = Orders::new(Queue::classic).await;
    let route = || Route::subject("orders");
    for limited in [route().concurrency(1), route().rate_limit(1, Duration::from_secs(1))] {
        assert_prefetch(consumer(orders.broker().await).concurrency(2), limited, 100).await;
    }
    let limited = consumer(orders.broker().await).rate_limit(50, Duration::from_secs(1));
    assert_prefetch(limited, route(), 100).await;
    let inbox = Inbox::new(WithoutPending(MemoryInbox::new()), "billing").unwrap();
    assert_prefetch(Consumer::new(orders.broker().await, inbox), route(), 100).await;
}

#[tokio::test]
async fn fifty_failing_messages_do_not_block_others_on_a_store_without_pending() {
    let orders = Orders::new(Queue::quorum).await;
    orders.send_numbers(0..60).await;
    let inbox = Inbox::new(WithoutPending(MemoryInbox::new()), "billing").unwrap();
    let consumer = Consumer::new(orders.broker().await, inbox);
    let counts = consumer.counts();
    let done = WAIT.until("the ten healthy messages", move || counts.get().processed == 10);
    let run = consumer.until(done).run(async |_, message| match number(message) {
        0..50 => Err(BoxError::from("always fails")),
        _ => Ok(()),
    });
    assert!(run.await.unwrap().failed >= 50);
}

#[tokio::test]
async fn free_route_runs_while_ninety_messages_wait_for_a_limited_route() {
    let orders = Orders::new(Queue::quorum).await;
    orders.send_numbers(0..92).await;
    let routes = Routes::new(())
        .on(Route::header(inbox_rabbitmq::MESSAGE_ID_HEADER, "91"), succeed)
        .on(Route::subject(&orders.name).concurrency(1), never_finish);
    let consumer = consumer(orders.broker().await).concurrency(2);
    let counts = consumer.counts();
    let done = WAIT.until("the free route's message", move || counts.get().processed == 1);
    let consumer = consumer
        .handler_timeout(PATIENCE)
        .shutdown_timeout(Duration::from_secs(1));
    assert_eq!(consumer.until(done).run_parallel(routes).await.unwrap().failed, 0);
}
