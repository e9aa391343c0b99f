//! Tests with an unavailable store or broker.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};
use std::time::Duration;

use inbox_consumer::{Broker, Committed, Consumer, Fetched, IdSource};
use inbox_core::{BoxError, Error, ErrorKind, Inbox, MemoryInbox, Message, Result, async_trait};
use tokio::time::sleep;

use crate::store::{Commit, DriverError, Setup, Store, Tx, handle, write};

/// Otherwise, restarts during an outage would increase the delivery counts.
#[tokio::test(start_paused = true)]
async fn nothing_is_fetched_until_the_store_answers() {
    for store in [Store::new(), Store::without_pending()] {
        let setup = Setup::with(store);
        setup.publish(["one"]);
        setup.store().set_down(true);
        for _restart in 0..20 {
            let consumer = setup.consumer().until(sleep(Duration::from_secs(10)));
            let counts = consumer.run(handle).await.unwrap();
            assert_eq!(counts.processed, 0);
        }
        assert_eq!(setup.deliveries(0), 0);
        setup.store().set_down(false);
        assert_eq!(setup.consumer().run(handle).await.unwrap().processed, 1);
    }
}

#[tokio::test(start_paused = true)]
async fn outage_stops_fetching_and_does_not_count_as_an_attempt() {
    for batch in [1, 3] {
        let setup = Setup::new();
        setup.publish((0..50).map(|n| format!("{n}")));
        let (store, watched) = (setup.store().clone(), setup.clone());
        let fetched = Arc::new(AtomicUsize::new(0));
        let counted = Arc::clone(&fetched);
        let outage = tokio::spawn(async move {
            sleep(Duration::from_secs(5)).await;
            store.set_down(true);
            sleep(Duration::from_secs(60)).await;
            let before: usize = (0..50).map(|n| watched.deliveries(n)).sum();
            sleep(Duration::from_secs(600)).await;
            let after: usize = (0..50).map(|n| watched.deliveries(n)).sum();
            counted.store(after - before, Ordering::Relaxed);
            store.set_down(false);
        });
        let store = setup.store().clone();
        let counts = setup
            .consumer()
            .batch(batch)
            .run(async |tx: &mut Tx, message: &Message| {
                sleep(Duration::from_secs(1)).await;
                if store.is_down() {
                    return Err(DriverError(ErrorKind::Unavailable));
                }
                write(tx, message);
                Ok(())
            });
        let counts = counts.await.unwrap();
        outage.await.unwrap();
        assert_eq!(
            (counts.processed, counts.failed, counts.duplicates),
            (50, 0, 0),
            "{counts:?}"
        );
        assert_eq!(fetched.load(Ordering::Relaxed), 0);
    }
}

/// The handler's error does not prove that the consumer's own store is unavailable.
#[tokio::test(start_paused = true)]
async fn unavailable_error_of_another_database_fails_the_message() {
    let setup = Setup::new();
    setup.publish((0..100).map(|n| format!("{}{n}", if n % 10 == 0 { "bad " } else { "" })));
    let counts = setup
        .consumer()
        .attempts(2)
        .run(async |tx: &mut Tx, message: &Message| {
            if message.payload.starts_with(b"bad") {
                return Err(DriverError(ErrorKind::Unavailable));
            }
            write(tx, message);
            Ok(())
        });
    let counts = counts.await.unwrap();
    assert_eq!((counts.processed, counts.dead), (90, 10), "{counts:?}");
}

#[tokio::test(start_paused = true)]
async fn message_is_processed_once_after_a_commit_without_an_answer() {
    for (commit, duplicates) in [(Commit::IsUnknown, 1), (Commit::Hangs, 0)] {
        for batch in [1, 2] {
            let setup = Setup::new();
            setup.publish(["one", "two"]);
            setup.store().next_commits([commit]);
            let counts = setup.consumer().batch(batch).run(handle).await.unwrap();
            let duplicates = duplicates * batch as u64;
            assert_eq!(
                (counts.duplicates, counts.failed),
                (duplicates, 0),
                "{commit:?}, {batch}: {counts:?}"
            );
            assert_eq!(setup.store().effects(), ["one", "two"]);
        }
    }
}

/// A statement for this message crashes the database each time.
#[tokio::test(start_paused = true)]
async fn message_that_crashes_the_store_becomes_a_dead_letter() {
    for batch in [1, 3] {
        let setup = Setup::new();
        setup.publish(["one", "bad", "two"]);
        let store = setup.store().clone();
        let counts = setup
            .consumer()
            .attempts(2)
            .batch(batch)
            .run(async |tx: &mut Tx, message: &Message| {
                write(tx, message);
                if message.payload == b"bad" {
                    store.set_down(true);
                    let store = store.clone();
                    tokio::spawn(async move {
                        sleep(Duration::from_secs(3)).await;
                        store.set_down(false);
                    });
                    return Err(DriverError(ErrorKind::Unavailable));
                }
                Ok(())
            });
        let counts = counts.await.unwrap();
        assert_eq!((counts.processed, counts.dead), (2, 1), "{counts:?}");
        let mut effects = setup.store().effects();
        effects.sort();
        assert_eq!(effects, ["one", "two"]);
    }
}

#[tokio::test(start_paused = true)]
async fn permanent_store_error_stops_the_consumer() {
    let setup = Setup::new();
    setup.publish(["one"]);
    setup.store().fail_with(ErrorKind::Schema);
    let error = setup.consumer().run(handle).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Schema);
    assert_eq!(setup.deliveries(0), 0);
}

/// A broker that rejects every request, or immediately returns no messages.
struct IdleBroker {
    requests: Arc<AtomicU32>,
    /// The number of requests before the first error.
    answers: u32,
    error: Option<ErrorKind>,
}

#[async_trait]
impl Broker for IdleBroker {
    type Receipt = ();

    async fn fetch(&self, _limit: usize) -> Result<Vec<Fetched<()>>> {
        let request = self.requests.fetch_add(1, Ordering::Relaxed);
        self.error
            .filter(|_| request >= self.answers)
            .map_or(Ok(Vec::new()), |kind| Err(Error::new(kind, "test failure")))
    }

    async fn ack(&self, _delivery: Committed<()>) -> Result<()> {
        Ok(())
    }

    async fn nack(&self, _delivery: &(), _delay: Duration) -> Result<()> {
        Ok(())
    }

    async fn extend(&self, _delivery: &()) -> Result<()> {
        Ok(())
    }

    fn ack_deadline(&self) -> Option<Duration> {
        None
    }

    fn id_source(&self) -> Option<IdSource> {
        None
    }
}

#[tokio::test(start_paused = true)]
async fn idle_or_failing_broker_is_not_polled_in_a_tight_loop() {
    for (error, most) in [(None, 1_300), (Some(ErrorKind::Unavailable), 70)] {
        let requests = Arc::new(AtomicU32::new(0));
        let broker = IdleBroker {
            requests: Arc::clone(&requests),
            answers: 0,
            error,
        };
        let inbox = Inbox::new(MemoryInbox::new(), "billing").unwrap();
        let consumer = Consumer::new(broker, inbox)
            .concurrency(4)
            .until(sleep(Duration::from_secs(60)));
        consumer.run(async |_tx, _message| Ok::<_, BoxError>(())).await.unwrap();
        let requests = requests.load(Ordering::Relaxed);
        assert!((30..most).contains(&requests), "{requests} requests in a minute");
    }
    let broker = IdleBroker {
        requests: Arc::default(),
        answers: 0,
        error: Some(ErrorKind::Broker),
    };
    let consumer = Consumer::new(broker, Inbox::new(MemoryInbox::new(), "billing").unwrap());
    let error = consumer
        .run(async |_tx, _message| Ok::<_, BoxError>(()))
        .await
        .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Broker, "a permanent error stops the consumer");
}

/// The kinds of errors, and whether they end a consumer that has worked.
const AFTER_THE_START: [(ErrorKind, bool); 6] = [
    (ErrorKind::Unavailable, false),
    (ErrorKind::Denied, false),
    (ErrorKind::Store, false),
    (ErrorKind::InvalidInput, false),
    (ErrorKind::Schema, true),
    (ErrorKind::Broker, true),
];

#[tokio::test(start_paused = true)]
async fn store_that_has_worked_is_waited_for_unless_its_tables_are_gone() {
    for (kind, ends) in AFTER_THE_START {
        let setup = Setup::new();
        setup.publish(["one", "two", "three"]);
        let slow = async |tx: &mut Tx, message: &Message| {
            sleep(Duration::from_secs(1)).await;
            handle(tx, message).await
        };
        let failure = async {
            sleep(Duration::from_millis(1_500)).await;
            setup.store().fail_with(kind);
            sleep(Duration::from_secs(60)).await;
            setup.store().fail_with(None);
        };
        let (result, ()) = tokio::join!(setup.consumer().run(slow), failure);
        let result = result.map(|counts| (counts.processed, counts.failed));
        assert_eq!(
            result.map_err(|error| error.kind()),
            if ends { Err(kind) } else { Ok((3, 0)) }
        );
    }
}

#[tokio::test(start_paused = true)]
async fn broker_that_has_worked_is_waited_for_unless_the_subscription_is_gone() {
    for (error, ends) in AFTER_THE_START {
        for (answers, ends) in [(0, !error.is_retryable()), (1, ends)] {
            let broker = IdleBroker {
                requests: Arc::default(),
                answers,
                error: Some(error),
            };
            let consumer = Consumer::new(broker, Setup::new().inbox).until(sleep(Duration::from_secs(60)));
            assert_eq!(
                consumer.run(handle).await.is_err(),
                ends,
                "{error} after {answers} answers"
            );
        }
    }
}

/// The outage lasts longer than the handler's time limit, and than the lease.
#[tokio::test(start_paused = true)]
async fn silent_store_does_not_cost_the_last_attempt() {
    for seconds in 70..80 {
        let setup = Setup::new();
        setup.publish(["one"]);
        let runs = AtomicU32::new(0);
        let counts = setup
            .consumer()
            .attempts(2)
            .run(async |_, _| match runs.fetch_add(1, Ordering::Relaxed) {
                0 => Err("test failure"),
                1 => {
                    let store = setup.store().clone();
                    store.set_down(true);
                    tokio::spawn(async move {
                        sleep(Duration::from_secs(seconds)).await;
                        store.set_down(false);
                    });
                    std::future::pending().await
                }
                _ => Ok(()),
            });
        let counts = counts.await.unwrap();
        assert_eq!((counts.processed, counts.failed, counts.lost_leases), (1, 1, 0));
    }
}
