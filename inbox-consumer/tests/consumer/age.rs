//! `Message::age`.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use inbox_consumer::{Broker, Committed, Consumer, Fetched, IdSource, MemoryBroker, Routes, TestKit};
use inbox_core::{BoxError, Error, Message, MessageId, NewMessage, Result, Timer, Transactions, async_trait};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::route_policies::enqueue;
use crate::store::Tx;
use crate::timers::{SECOND, billing};

const HOUR: Duration = Duration::from_secs(3600);
/// The real time that a test may take on a busy machine.
const SLACK: Duration = Duration::from_secs(600);

type Ages = Arc<Mutex<Vec<Duration>>>;

fn job(id: &str) -> NewMessage {
    NewMessage::new(id, "").unwrap().subject("jobs")
}

/// Rounds to whole hours, because the kit converts delays from the store's real clock.
fn hours(ages: &Ages) -> Vec<u64> {
    ages.lock()
        .iter()
        .map(|age| (*age + HOUR / 2).as_secs() / HOUR.as_secs())
        .collect()
}

#[test]
fn counts_from_the_due_time_or_else_the_publication() {
    let mut message = Message::new(MessageId::new("order-17").unwrap(), "");
    assert_eq!(message.age(), Duration::ZERO);
    message.published_at = Some(SystemTime::now() + HOUR);
    assert_eq!(message.age(), Duration::ZERO);
    message.published_at = Some(SystemTime::now() - HOUR);
    assert!((HOUR..HOUR + SLACK).contains(&message.age()));
    message.headers.push(Message::DUE_HEADER, "1970-01-01T00:00:00Z");
    assert!(message.age() > 50 * 365 * 24 * HOUR);
}

/// Like RabbitMQ, reports no publication time.
struct Untimed(MemoryBroker);

#[async_trait]
impl Broker for Untimed {
    type Receipt = usize;

    async fn fetch(&self, limit: usize) -> Result<Vec<Fetched<usize>>> {
        let mut fetched = self.0.fetch(limit).await?;
        for delivery in &mut fetched {
            delivery.message.published_at = None;
        }
        Ok(fetched)
    }

    async fn ack(&self, delivery: Committed<usize>) -> Result<()> {
        self.0.ack(delivery).await
    }

    async fn nack(&self, receipt: &usize, delay: Duration) -> Result<()> {
        self.0.nack(receipt, delay).await
    }

    async fn extend(&self, receipt: &usize) -> Result<()> {
        self.0.extend(receipt).await
    }

    fn ack_deadline(&self) -> Option<Duration> {
        None
    }

    fn id_source(&self) -> Option<IdSource> {
        None
    }
}

#[tokio::test]
async fn message_without_a_time_counts_from_its_arrival() {
    const WAIT: Duration = Duration::from_millis(20);
    for is_enqueued in [false, true] {
        let (inbox, broker) = (billing(), MemoryBroker::new());
        if is_enqueued {
            enqueue(&inbox, [job("a")]).await;
            tokio::time::sleep(2 * WAIT).await;
        } else {
            broker.publish("jobs", "a", "");
        }
        let (seen, done) = (Mutex::new(None), Arc::new(Notify::new()));
        let handler = async |_: &mut Tx, message: &Message| {
            if !is_enqueued {
                tokio::time::sleep(2 * WAIT).await;
            }
            *seen.lock() = Some((message.age(), message.clone()));
            done.notify_one();
            Ok::<(), BoxError>(())
        };
        let stop = Arc::clone(&done);
        let consumer = Consumer::new(Untimed(broker), inbox).until(async move { stop.notified().await });
        consumer.run(handler).await.unwrap();
        let (age, message) = seen.into_inner().unwrap();
        assert!((WAIT..SLACK).contains(&age), "{age:?}");
        assert_eq!(message.published_at, None);

        // The arrival time takes no part in comparisons.
        let mut rebuilt = Message::new(message.id, message.payload.clone());
        rebuilt.original_id.clone_from(&message.original_id);
        rebuilt.subject.clone_from(&message.subject);
        rebuilt.origin.clone_from(&message.origin);
        (rebuilt.headers, rebuilt.attempt, rebuilt.token) = (message.headers.clone(), message.attempt, message.token);
        assert_eq!(rebuilt, message);
    }
}

#[tokio::test]
async fn follows_the_kits_clock_so_that_a_handler_can_stop_postponing() {
    #[allow(clippy::unused_async, reason = "a step")]
    async fn wait((): (), ages: &Ages, message: &Message) -> Result<(), BoxError> {
        ages.lock().push(message.age());
        if message.age() > 5 * HOUR {
            return Err(Error::poison("expired").into());
        }
        Err(Error::postpone(2 * HOUR, "not yet").into())
    }
    for start in [SystemTime::now(), SystemTime::UNIX_EPOCH] {
        let ages = Ages::default();
        let kit = TestKit::new(&billing(), Routes::new(Arc::clone(&ages)).on_step("jobs", wait));
        let kit = kit.friendly().starting_at(start);
        assert_eq!(kit.advance(100 * HOUR).await.unwrap().processed, 0);
        assert_eq!(kit.deliver([job("a")]).await.unwrap().dead_letters.len(), 1);
        assert_eq!(hours(&ages), [0, 2, 4, 6]);
    }
}

#[tokio::test]
async fn delayed_jobs_and_retried_dead_letters_are_old_but_timers_are_new() {
    #[allow(clippy::unused_async, reason = "a handler")]
    async fn fail(_: &mut Tx, message: Message, ages: &Ages) -> Result<(), BoxError> {
        ages.lock().push(message.age());
        Err(Error::poison("on purpose").into())
    }
    let (inbox, ages) = (billing(), Ages::default());
    let kit = TestKit::new(&inbox, Routes::new(Arc::clone(&ages)).on("jobs", fail)).friendly();
    enqueue(&inbox, [job("delayed").delay(3 * HOUR)]).await;
    let mut tx = inbox.store().begin().await.unwrap();
    let timer = Timer::new("reminder", "")
        .unwrap()
        .id("1")
        .subject("jobs")
        .after(7 * HOUR);
    inbox.set_timer(&mut tx, timer).await.unwrap();
    inbox.store().commit(tx).await.unwrap();

    let dead_letters = kit.advance(10 * HOUR).await.unwrap().dead_letters;
    assert_eq!(hours(&ages), [3, 0]);
    for dead in dead_letters {
        assert!(inbox.retry_checked(dead.message.id).await.unwrap());
        assert_eq!(kit.advance(SECOND).await.unwrap().failed, 1);
    }
    assert_eq!(hours(&ages), [3, 0, 10, 3]);
}
