//! Kafka's keys as the default ordering keys.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use inbox_consumer::{Consumer, ConsumerCounts, IdSource, Route, Routes};
use inbox_core::{
    BoxError, Claim, ConsumerGroup, Delivery, Error, FailedAt, Inbox, InboxStore, MemoryInbox, MemoryTx, Message,
    MessageId, Result, Transactions, async_trait,
};
use inbox_kafka::Kafka;

use crate::mock;
use crate::support::{PATIENCE, Topic, publish};

pub(crate) type Effects = Vec<String>;
pub(crate) type Tx = MemoryTx<Effects>;

pub(crate) const HOUR: Duration = Duration::from_secs(3600);

pub(crate) fn billing() -> Inbox<MemoryInbox<Effects>> {
    Inbox::new(MemoryInbox::with_state(Effects::new()), "billing").unwrap()
}

pub(crate) fn effects(inbox: &Inbox<MemoryInbox<Effects>>) -> Effects {
    inbox.store().state(Clone::clone)
}

/// Publishes messages whose id and payload are `KEY NAME`.
async fn send(topic: &Topic, ids: impl IntoIterator<Item = impl AsRef<str>>) {
    let message = |id: &str| {
        let mut message = topic.message(0, id.split_once(' ').unwrap().0, 0);
        (message.original_id, message.payload) = (id.into(), id.into());
        message
    };
    let messages: Vec<_> = ids.into_iter().map(|id| message(id.as_ref())).collect();
    let results = publish(&topic.publisher(), &messages).await;
    results.into_iter().for_each(Result::unwrap);
}

/// Returns a consumer that stops when its counts are as wanted.
pub(crate) fn consumer_until<S: Transactions>(
    broker: Kafka,
    inbox: &Inbox<S>,
    is_done: impl Fn(ConsumerCounts) -> bool + Send + 'static,
) -> Consumer<Kafka, S> {
    let consumer = Consumer::new(broker, inbox.clone());
    let (counts, started) = (consumer.counts(), Instant::now());
    consumer.until(async move {
        while !is_done(counts.get()) {
            assert!(started.elapsed() < PATIENCE, "{:?}", counts.get());
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
}

/// Returns a consumer that stops when it has processed this many messages.
pub(crate) fn consumer<S: Transactions>(broker: Kafka, inbox: &Inbox<S>, messages: u64) -> Consumer<Kafka, S> {
    consumer_until(broker, inbox, move |counts| counts.processed >= messages)
}

fn write(tx: &mut Tx, message: &Message) {
    let id = message.original_id.clone();
    tx.apply(|effects| effects.push(id));
}

async fn fail_each_order_once(tx: &mut Tx, message: &Message) -> Result<(), BoxError> {
    if message.original_id.ends_with("order") && message.attempt == 1 {
        return Err("test failure".into());
    }
    write(tx, message);
    Ok(())
}

#[tokio::test]
async fn payment_waits_for_the_retry_of_its_order() {
    let ((_cluster, topic), inbox) = (mock(3), billing());
    let ids = || (0..50).flat_map(|key| [format!("{key:02} order"), format!("{key:02} payment")]);
    send(&topic, ids()).await;
    consumer(topic.broker(), &inbox, 100)
        .run(fail_each_order_once)
        .await
        .unwrap();
    let mut effects = effects(&inbox);
    effects.sort_by_key(|id| id[..2].to_owned());
    assert_eq!(effects, ids().collect::<Effects>());
}

#[tokio::test]
async fn empty_key_is_no_ordering_key() {
    let ((_cluster, topic), inbox) = (mock(1), billing());
    for payload in ["order", "payment"] {
        topic.produce(Some(b""), &[], Some(payload.as_bytes())).await;
    }
    let ids = IdSource::from_text_fn(|message: &Message| String::from_utf8(message.payload.clone()));
    let consumer = consumer(topic.broker().ids(ids), &inbox, 1).backoff(HOUR, HOUR);
    consumer.run(fail_each_order_once).await.unwrap();
    assert_eq!(effects(&inbox), ["payment"]);
}

#[tokio::test]
async fn unordered_consumer_lets_a_payment_overtake() {
    let ((_cluster, topic), inbox) = (mock(1), billing());
    send(&topic, ["17 order", "17 payment"]).await;
    let consumer = consumer(topic.broker(), &inbox, 1).unordered().backoff(HOUR, HOUR);
    consumer.run(fail_each_order_once).await.unwrap();
    assert_eq!(effects(&inbox), ["17 payment"]);
}

#[tokio::test]
async fn unordered_route_can_postpone_a_payment_until_its_order_has_run() {
    async fn bill(tx: &mut Tx, message: Message) -> Result<(), BoxError> {
        write(tx, &message);
        Ok(())
    }
    async fn pay(tx: &mut Tx, message: Message, inbox: &Inbox<MemoryInbox<Effects>>) -> Result<(), BoxError> {
        if effects(inbox).is_empty() {
            return Err(Error::postpone(Duration::from_millis(50), "the order is missing").into());
        }
        bill(tx, message).await
    }
    let ((_cluster, topic), inbox) = (mock(1), billing());
    send(&topic, ["17 payment", "17 order"]).await;
    let payments = Route::header("id", "17 payment").unordered();
    let routes = Routes::new(inbox.clone()).on(payments, pay).on(">", bill);
    consumer(topic.broker(), &inbox, 2).run_parallel(routes).await.unwrap();
    assert_eq!(effects(&inbox), ["17 order", "17 payment"]);
}

#[tokio::test]
async fn only_the_default_key_is_stored_with_its_topic() {
    for is_explicit in [false, true] {
        let ((_cluster, topic), inbox) = (mock(1), billing());
        send(&topic, ["17 order", "18 payment"]).await;
        let mut consumer = consumer(topic.broker(), &inbox, 1).backoff(HOUR, HOUR);
        let mut expected = format!("{}/17", topic.name);
        if is_explicit {
            (consumer, expected) = (consumer.in_order_of_keys(), "17".into());
        }
        consumer.run(fail_each_order_once).await.unwrap();
        let retry = inbox.find_pending(MessageId::new("17 order").unwrap()).await.unwrap();
        assert_eq!(retry.unwrap().ordering_key, Some(expected));
    }
}

#[tokio::test]
async fn retry_that_was_stored_without_a_key_still_runs() {
    let ((_old, old), (_new, topic), inbox) = (mock(1), mock(1), billing());
    send(&old, ["17 order", "18 payment"]).await;
    // Release 0.1.10 stores this row by default.
    let released = consumer(old.broker(), &inbox, 1).unordered().backoff(HOUR, HOUR);
    released.run(fail_each_order_once).await.unwrap();
    let id = MessageId::new("17 order").unwrap();
    assert_eq!(inbox.find_pending(id).await.unwrap().unwrap().ordering_key, None);

    send(&topic, ["17 payment"]).await;
    assert!(inbox.retry_checked(id).await.unwrap());
    consumer(topic.broker(), &inbox, 2)
        .adopt_source(format!("Kafka topic {}", old.name))
        .run(fail_each_order_once)
        .await
        .unwrap();
    let mut effects = effects(&inbox);
    effects.sort();
    assert_eq!(effects, ["17 order", "17 payment", "18 payment"]);
}

#[tokio::test]
async fn whole_batches_of_few_keys_fill_and_stay_in_order() {
    for (keys, workers) in [(1, 1), (1, 4), (10, 3)] {
        let ((_cluster, topic), inbox) = (mock(1), billing());
        let mut ids: Effects = (0..2_000).map(|n| format!("{} {n}", n % keys)).collect();
        send(&topic, &ids).await;
        let sizes = Mutex::new(Vec::new());
        let consumer = consumer(topic.broker(), &inbox, 2_000).batch(50).concurrency(workers);
        let run = consumer.run_batches(async |tx: &mut Tx, messages: &[&Message]| {
            tokio::time::sleep(Duration::from_millis(5)).await;
            sizes.lock().unwrap().push(messages.len());
            let fails = |message: &&Message| message.original_id == "0 1900" && message.attempt == 1;
            if let Some(position) = messages.iter().position(fails) {
                return Err(FailedAt::new([position], "test failure"));
            }
            for message in messages {
                write(tx, message);
            }
            Ok(())
        });
        assert_eq!(run.await.unwrap().failed, 1);
        let mut effects = effects(&inbox);
        for list in [&mut effects, &mut ids] {
            list.sort_by_key(|id| id.as_bytes()[0]);
        }
        assert_eq!(effects, ids);
        let sizes = sizes.into_inner().unwrap();
        assert!(sizes.len() < 2_000 / 25, "{keys} keys, {workers} workers: {sizes:?}");
    }
}

/// A store with only the required methods.
struct Minimal(MemoryInbox<Effects>);

#[async_trait]
impl InboxStore for Minimal {
    type Tx = Tx;

    async fn try_claim(&self, tx: &mut Tx, group: &ConsumerGroup, delivery: Delivery) -> Result<Claim> {
        self.0.try_claim(tx, group, delivery).await
    }
}

#[async_trait]
impl Transactions for Minimal {
    async fn begin(&self) -> Result<Tx> {
        self.0.begin().await
    }

    async fn commit(&self, tx: Tx) -> Result<()> {
        self.0.commit(tx).await
    }

    async fn rollback(&self, tx: Tx) -> Result<()> {
        self.0.rollback(tx).await
    }
}

#[tokio::test]
async fn store_with_only_the_required_methods_processes_keyed_messages() {
    let (_cluster, topic) = mock(1);
    send(&topic, ["17 order", "17 payment"]).await;
    let inbox = Inbox::new(Minimal(MemoryInbox::with_state(Effects::new())), "billing").unwrap();
    consumer(topic.broker(), &inbox, 2)
        .run(fail_each_order_once)
        .await
        .unwrap();
    let mut effects = inbox.store().0.state(Clone::clone);
    effects.sort();
    assert_eq!(effects, ["17 order", "17 payment"]);
}
