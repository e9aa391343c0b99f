//! A message that waits for a lock or a connection of the store uses up no deliveries.

use std::time::Duration;

use inbox_consumer::{Consumer, MemoryBroker, Status};
use inbox_core::{Claim, ErrorKind, Inbox, MessageId, Transactions};
use tokio::time::{Instant, sleep};

use crate::order::key;
use crate::store::{Commit, Setup, Store, Tx, handle};

const SECOND: Duration = Duration::from_secs(1);

/// Twenty ack deadlines, and longer than the patience with conflicts.
const LONG: Duration = Duration::from_secs(600);

/// Returns a consumer that does not stop while the broker is empty.
fn endless(setup: &Setup) -> Consumer<MemoryBroker, Store> {
    setup.consumer().attempts(1).until(std::future::pending())
}

fn deliveries(setup: &Setup, messages: usize) -> Vec<usize> {
    (0..messages).map(|position| setup.deliveries(position)).collect()
}

/// Claims wait for five seconds, and then fail.
fn with_lock_timeout() -> Setup {
    let mut store = Store::new();
    store.lock_timeout = Some(5 * SECOND);
    Setup::with(store)
}

/// Returns the open transaction of another consumer that has claimed the message.
async fn rival(inbox: &Inbox<Store>, id: &str) -> Tx {
    let mut tx = inbox.store().begin().await.unwrap();
    let claim = inbox.try_claim(&mut tx, MessageId::new(id).unwrap()).await.unwrap();
    assert!(matches!(claim, Claim::New));
    tx
}

#[tokio::test(start_paused = true)]
async fn locked_table_is_an_outage_that_keeps_order_and_prefetch() {
    for (batch, workers, is_ordered) in [(1, 1, false), (10, 3, false), (1, 3, true), (10, 1, true)] {
        let setup = with_lock_timeout();
        let mut consumer = endless(&setup).batch(batch).concurrency(workers).prefetch(10);
        if is_ordered {
            consumer = consumer.in_order_of(key);
        }
        let (status, running) = (consumer.status(), tokio::spawn(consumer.run(handle)));
        sleep(SECOND).await;
        let lock = setup.store().table.write().await;
        let mut ids: Vec<_> = (0..200).map(|n| format!("{} {n:03}", n % 4)).collect();
        setup.publish(&ids);
        for _ in 0..50 {
            sleep(LONG / 50).await;
            assert_eq!(status.get(), Status::StoreUnavailable);
        }
        let fetched: usize = deliveries(&setup, 200).iter().sum();
        assert!((1..=batch * workers + 10).contains(&fetched), "{fetched}");

        drop(lock);
        sleep(10 * SECOND).await;
        assert_eq!((status.get(), deliveries(&setup, 200)), (Status::Working, vec![1; 200]));
        let mut effects = setup.store().effects();
        if is_ordered {
            effects.sort_by_key(|effect| effect.chars().next());
        } else {
            effects.sort();
        }
        ids.sort();
        assert_eq!(effects, ids);
        running.abort();
    }
}

#[tokio::test(start_paused = true)]
async fn shutdown_does_not_wait_for_a_locked_table() {
    for seconds in [2, 8, 60] {
        let setup = with_lock_timeout();
        let stop_at = Instant::now() + seconds * SECOND;
        let consumer = setup.consumer().batch(10).until(sleep(seconds * SECOND));
        let running = tokio::spawn(consumer.run(handle));
        sleep(SECOND).await;
        let lock = setup.store().table.write().await;
        setup.publish((0..10).map(|n| n.to_string()));
        assert_eq!(running.await.unwrap().unwrap().processed, 0);
        drop(lock);
        assert_eq!(setup.consumer().run(handle).await.unwrap().processed, 10);
        assert!(stop_at.elapsed() < 6 * SECOND, "{:?}", stop_at.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn locked_records_hold_up_only_their_messages() {
    for batch in [1, 10] {
        let setup = with_lock_timeout();
        let mut rivals = Vec::new();
        for id in ["0", "1", "2"] {
            rivals.push(rival(&setup.inbox, id).await);
        }
        setup.publish((0..40).map(|n| n.to_string()));
        let consumer = endless(&setup).batch(batch);
        let (status, running) = (consumer.status(), tokio::spawn(consumer.run(handle)));
        for effects in 37..=40 {
            sleep(LONG / 4).await;
            assert_eq!(
                (status.get(), setup.store().effects().len()),
                (Status::Working, effects)
            );
            rivals.pop();
        }
        assert_eq!(deliveries(&setup, 40), [1; 40]);
        running.abort();
    }
}

#[tokio::test(start_paused = true)]
async fn store_that_is_busy_only_after_the_claim_is_not_reported_as_working() {
    let setup = Setup::new();
    setup.store().next_commits([Commit::Fails(ErrorKind::Busy); 200]);
    setup.publish(["one"]);
    let consumer = endless(&setup);
    let (status, _running) = (consumer.status(), tokio::spawn(consumer.run(handle)));
    sleep(10 * SECOND).await;
    assert_eq!(status.get(), Status::StoreUnavailable);
    sleep(LONG).await;
    assert_eq!((status.get(), setup.deliveries(0)), (Status::Working, 1));
    assert_eq!(setup.store().effects(), ["one"]);
}
