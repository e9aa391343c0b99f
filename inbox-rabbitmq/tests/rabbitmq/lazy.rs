//! A consumer that starts with `RabbitMq::connect_lazy`.

use inbox_consumer::{Broker, Consumer, ConsumerCounts, LiveStatus, Status};
use inbox_core::{BoxError, ErrorKind, Inbox, MemoryInbox, Result};
use inbox_rabbitmq::lapin::options::QueueDeclareOptions;
use inbox_rabbitmq::lapin::types::FieldTable;
use inbox_rabbitmq::{Endpoint, Queue, RabbitMq};
use inbox_test_servers::{self as servers, unique_name};
use inbox_test_support::Logs;
use tokio::task::JoinHandle;

use crate::support::{Orders, WAIT, assert_says, fetch, numbers, retry};

/// Starts a consumer that stops after three messages.
fn start(endpoint: Endpoint, queue: Queue) -> (LiveStatus, JoinHandle<Result<ConsumerCounts>>) {
    let inbox = Inbox::new(MemoryInbox::new(), "billing").unwrap();
    let consumer = Consumer::new(RabbitMq::connect_lazy(endpoint, queue), inbox);
    let (status, counts) = (consumer.status(), consumer.counts());
    let done = WAIT.until("three messages", move || counts.get().processed == 3);
    let run = consumer.until(done).run(async |_, _| Ok::<_, BoxError>(()));
    (status, tokio::spawn(run))
}

#[tokio::test]
async fn consumer_is_not_ready_until_rabbitmq_is_up_and_then_declares_its_queue() {
    let mut orders = Orders::new(Queue::quorum).await;
    orders.name = unique_name();
    let queue = Queue::quorum(&orders.name);
    orders.proxy.refuse(true);
    let eager = RabbitMq::connect(orders.endpoint.clone(), queue.clone()).await;
    assert_eq!(eager.unwrap_err().kind(), ErrorKind::Unavailable);

    let (logs, _collecting) = Logs::warnings();
    let (status, run) = start(orders.endpoint.clone(), queue);
    WAIT.until("two failed connections", || {
        assert!(!status.get().is_ready() && status.get().is_alive());
        status.get() == Status::BrokerUnavailable && logs.count("cannot connect") >= 2
    })
    .await;

    orders.proxy.refuse(false);
    WAIT.until("the consumer is ready", || status.get().is_ready()).await;
    orders.send_numbers(0..3).await;
    assert_eq!(run.await.unwrap().unwrap().processed, 3);
}

#[tokio::test]
async fn ping_declares_the_queue_without_a_fetch() {
    let mut orders = Orders::new(Queue::classic).await;
    orders.name = unique_name();
    let broker = RabbitMq::connect_lazy(orders.endpoint.clone(), Queue::classic(&orders.name));
    retry(async || broker.ping().await).await.unwrap();
    orders.send_numbers(0..3).await;
    assert_eq!(numbers(&fetch(&broker, 3).await), [0, 1, 2]);

    let broker = RabbitMq::connect_lazy(orders.endpoint.clone(), Queue::existing("missing"));
    assert_says(&retry(async || broker.ping().await).await.unwrap_err(), "NOT_FOUND");
}

#[tokio::test]
async fn paused_consumer_declares_its_queue_and_keeps_the_messages() {
    let mut orders = Orders::new(Queue::classic).await;
    orders.name = unique_name();
    let inbox = Inbox::new(MemoryInbox::new(), "billing").unwrap();
    inbox.pause().await.unwrap();
    let broker = RabbitMq::connect_lazy(orders.endpoint.clone(), Queue::classic(&orders.name));
    let consumer = Consumer::new(broker, inbox.clone());
    let (status, counts) = (consumer.status(), consumer.counts());
    let done = WAIT.until("three messages", move || counts.get().processed == 3);
    let run = tokio::spawn(consumer.until(done).run(async |_, _| Ok::<_, BoxError>(())));

    let existing = Queue::existing(&orders.name);
    WAIT.eventually("the queue exists", async || {
        existing.declare(&orders.endpoint).await.is_ok()
    })
    .await;
    orders.send_numbers(0..3).await;
    WAIT.until("the pause", || status.get() == Status::Paused).await;
    inbox.resume().await.unwrap();
    assert_eq!(run.await.unwrap().unwrap().processed, 3);
}

#[tokio::test]
async fn wrong_password_ends_the_run_also_after_an_outage() {
    let orders = Orders::new(Queue::quorum).await;
    let url = servers::RabbitMq::url_at(orders.proxy.port()).replace(":guest", ":secret");
    orders.proxy.refuse(true);
    let (status, run) = start(Endpoint::new(&url).unwrap(), orders.queue.clone());
    WAIT.until("an outage", || status.get() == Status::BrokerUnavailable)
        .await;

    orders.proxy.refuse(false);
    let error = run.await.unwrap().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Denied);
    assert_says(&error, "password");
}

#[tokio::test]
async fn queue_that_cannot_be_declared_ends_the_run() {
    let orders = Orders::new(Queue::classic).await;
    for (queue, kind) in [
        (Queue::existing_quorum("missing"), ErrorKind::Broker),
        (Queue::classic(&orders.name).bind("missing", "#"), ErrorKind::Broker),
        (Queue::existing(&orders.name).bind("missing", "#"), ErrorKind::Broker),
        (Queue::quorum(&orders.name), ErrorKind::InvalidInput),
        (Queue::classic(""), ErrorKind::InvalidInput),
    ] {
        let (_, run) = start(orders.endpoint.clone(), queue.clone());
        assert_eq!(run.await.unwrap().unwrap_err().kind(), kind, "{queue:?}");
    }
}

#[tokio::test]
async fn consumer_waits_for_an_existing_queue_that_is_not_found() {
    let mut orders = Orders::new(Queue::classic).await;
    orders.name = unique_name();
    let (logs, _collecting) = Logs::warnings();
    let (status, run) = start(orders.endpoint.clone(), Queue::existing(&orders.name));
    WAIT.until("an outage", || {
        status.get() == Status::BrokerUnavailable && logs.count("NOT_FOUND") >= 2
    })
    .await;

    let queue = Queue::classic(&orders.name);
    retry(async || queue.declare(&orders.endpoint).await).await.unwrap();
    orders.send_numbers(0..3).await;
    assert_eq!(run.await.unwrap().unwrap().processed, 3);
}

#[tokio::test]
async fn exclusive_queue_of_another_connection_ends_the_run() {
    let (orders, name) = (Orders::new(Queue::classic).await, unique_name());
    let options = QueueDeclareOptions {
        exclusive: true,
        ..QueueDeclareOptions::default()
    };
    let declared = orders
        .channel
        .queue_declare(name.as_str().into(), options, FieldTable::default());
    declared.await.unwrap();
    let (_, run) = start(orders.endpoint.clone(), Queue::existing(name));
    let error = run.await.unwrap().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidInput);
    assert_says(&error, "RESOURCE_LOCKED");
}

#[tokio::test]
async fn queue_that_is_deleted_after_the_first_fetch_is_an_outage() {
    let orders = Orders::new(Queue::classic).await;
    let broker = RabbitMq::connect_lazy(orders.endpoint.clone(), Queue::existing(&orders.name));
    retry(async || broker.fetch(1).await).await.unwrap();
    orders.delete().await;
    for text in ["deleted", "NOT_FOUND"] {
        let error = WAIT.find(async || broker.fetch(1).await.err()).await;
        assert!(error.is_retryable());
        assert_says(&error, text);
    }
}

#[test]
fn settings_that_delete_messages_are_reported_without_a_connection() {
    let (logs, _collecting) = Logs::warnings();
    let expiring = Queue::classic("billing").argument("x-message-ttl", 600_000);
    for queue in [expiring, Queue::existing("billing")] {
        RabbitMq::connect_lazy(Endpoint::new("amqp://127.0.0.1").unwrap(), queue);
    }
    assert_eq!(
        (
            logs.count("code=rabbitmq_loss_message_ttl"),
            logs.count("code=rabbitmq_settings_unchecked")
        ),
        (1, 1)
    );
}
