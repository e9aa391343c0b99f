//! A busy consumer opens its next transaction while the previous one commits.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use inbox_core::{BoxError, ErrorKind};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use crate::store::{Commit, Setup, Store, handle, write};

const LATENCY: Duration = Duration::from_millis(10);

fn remote() -> Setup {
    let mut store = Store::with_checkpoints();
    store.latency = Some(LATENCY);
    Setup::with(store)
}

#[tokio::test(start_paused = true)]
async fn begin_overlaps_the_previous_commit_but_the_handler_does_not() {
    let setup = remote();
    setup.publish((0..100).map(|n| n.to_string()));
    let started = Instant::now();
    let run = setup.consumer().run(async |tx, message| {
        assert_eq!(setup.store().effects().len().to_string(), message.original_id);
        write(tx, message);
        sleep(LATENCY).await;
        Ok::<_, BoxError>(())
    });
    let counts = run.await.unwrap();
    assert_eq!((counts.processed, counts.failed), (100, 0));
    // The clock is simulated. One after another, the three steps would take 300 round trips.
    assert!(started.elapsed() < 220 * LATENCY, "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn unused_transaction_is_rolled_back() {
    let setup = remote();
    setup.publish(["a", "b", "c", "d"]);
    setup
        .store()
        .next_commits([Commit::Succeeds, Commit::Hangs, Commit::Fails(ErrorKind::Unavailable)]);
    let during_the_hanging_commit = async {
        sleep(Duration::from_secs(5)).await;
        setup.store().open.load(Ordering::Relaxed)
    };
    let (counts, open) = tokio::join!(setup.consumer().run(handle), during_the_hanging_commit);
    assert_eq!((counts.unwrap().processed, open), (4, 0));
    assert_eq!(setup.store().effects(), ["a", "b", "c", "d"]);
}

#[tokio::test(start_paused = true)]
async fn only_one_transaction_begins_early() {
    for workers in [1, 6, 9] {
        let (setup, has_run) = (remote(), Notify::new());
        setup.publish((0..100).map(|n| n.to_string()));
        // This store does not count a transaction whose commit hangs as open.
        setup.store().next_commits(vec![Commit::Hangs; workers]);
        let consumer = setup.consumer().concurrency(workers).prefetch(50);
        let run = consumer.run(async |tx, message| {
            has_run.notify_one();
            handle(tx, message).await
        });
        let during_the_commits = async {
            has_run.notified().await;
            sleep(3 * LATENCY).await;
            let offered = setup.store().open.load(Ordering::Relaxed);
            sleep(20 * LATENCY).await;
            (offered, setup.store().open.load(Ordering::Relaxed))
        };
        let (counts, open) = tokio::join!(run, during_the_commits);
        assert_eq!((counts.unwrap().processed, open), (100, (1, 0)), "{workers} workers");
    }
}

/// Also returns the number of chained transactions.
fn chaining() -> (Setup, Arc<AtomicU32>) {
    let chained = Arc::default();
    let mut store = Store::with_checkpoints();
    store.latency = Some(LATENCY);
    store.chained = Some(Arc::clone(&chained));
    (Setup::with(store), chained)
}

#[tokio::test(start_paused = true)]
async fn chained_transactions_end_when_no_message_is_ready() {
    for workers in [1, 4, 9] {
        let (setup, chained) = chaining();
        setup.publish((0..101).map(|n| n.to_string()));
        let failures = [Commit::IsUnknown, Commit::Fails(ErrorKind::Unavailable)];
        setup
            .store()
            .next_commits([Commit::Succeeds; 20].into_iter().chain(failures));
        let observer = setup.clone();
        let consumer = setup.consumer().concurrency(workers).prefetch(50).until(async move {
            observer.done().await;
            sleep(3 * LATENCY).await;
            assert_eq!(observer.store().open.load(Ordering::Relaxed), 0);
        });
        assert_eq!(consumer.run(handle).await.unwrap().failed, 0);
        assert_eq!(setup.store().effects().len(), 101);
        assert!(chained.load(Ordering::Relaxed) > 80, "{chained:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn nothing_is_chained_for_a_lone_message_or_with_a_step() {
    let (setup, chained) = chaining();
    setup.publish(["alone"]);
    setup.consumer().run(handle).await.unwrap();
    setup.publish(["a", "b", "c", "d"]);
    let consumer = setup.consumer().prepare(async |_| Ok::<_, BoxError>(()));
    consumer
        .run(async |tx, message, ()| handle(tx, message).await)
        .await
        .unwrap();
    assert_eq!(setup.store().effects().len(), 5);
    assert_eq!(chained.load(Ordering::Relaxed), 0);
}

/// On a small pool, the look for a separate id would wait until that transaction has expired.
#[tokio::test(start_paused = true)]
async fn no_transaction_begins_early_if_collisions_are_looked_up() {
    let mut store = Store::new();
    store.latency = Some(LATENCY);
    let setup = Setup::with(store);
    setup.publish(["a", "b", "c"]);
    setup.store().next_commits([Commit::Hangs]);
    let has_run = Notify::new();
    let run = setup.consumer().run(async |tx, message| {
        has_run.notify_one();
        handle(tx, message).await
    });
    let during_the_commit = async {
        has_run.notified().await;
        sleep(3 * LATENCY).await;
        setup.store().open.load(Ordering::Relaxed)
    };
    let (counts, open) = tokio::join!(run, during_the_commit);
    assert_eq!((counts.unwrap().processed, open), (3, 0));
}
