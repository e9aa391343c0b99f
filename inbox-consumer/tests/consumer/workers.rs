//! Tests of how messages share the workers. A barrier opens only if enough handlers run at the same time.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use inbox_consumer::{Consumer, Handler};
use inbox_core::{BoxError, Message};
use tokio::sync::Barrier;

use crate::order::key;
use crate::store::{Commit, Setup, Tx, handle};

#[tokio::test(start_paused = true)]
async fn different_keys_use_all_workers() {
    for batch in [1, 100] {
        let setup = Setup::new();
        setup.publish((0..64).map(|n| format!("{} {n}", n % 16)));
        let barrier = Barrier::new(16);
        let consumer = setup.consumer().batch(batch).concurrency(16).in_order_of(key);
        let counts = consumer.run(async |_, _| {
            barrier.wait().await;
            Ok::<_, BoxError>(())
        });
        let counts = counts.await.unwrap();
        assert_eq!((counts.processed, counts.failed), (64, 0));
    }
}

#[tokio::test(start_paused = true)]
async fn retries_use_all_workers() {
    let setup = Setup::new();
    setup.publish((0..64).map(|n| n.to_string()));
    let barrier = Barrier::new(16);
    let counts = setup.consumer().concurrency(16).run(async |_, message| {
        if message.attempt == 1 {
            return Err("test failure");
        }
        barrier.wait().await;
        Ok(())
    });
    let counts = counts.await.unwrap();
    assert_eq!((counts.processed, counts.failed), (64, 64));
}

/// Blocks its thread for a while, unless two handlers have run at the same time.
struct Blocking {
    running: AtomicUsize,
    has_overlapped: Arc<AtomicBool>,
}

impl Handler<Tx> for Blocking {
    type Error = BoxError;

    async fn handle(&self, _: &mut Tx, _: &Message) -> Result<(), BoxError> {
        let overlaps = self.running.fetch_add(1, Ordering::SeqCst) > 0;
        if !self.has_overlapped.fetch_or(overlaps, Ordering::SeqCst) {
            std::thread::sleep(Duration::from_millis(50));
        }
        self.running.fetch_sub(1, Ordering::SeqCst);
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn parallel_handlers_run_on_several_threads() {
    let setup = Setup::new();
    setup.publish((0..200).map(|n| n.to_string()));
    let has_overlapped = Arc::default();
    let handler = Blocking {
        running: AtomicUsize::new(0),
        has_overlapped: Arc::clone(&has_overlapped),
    };
    let consumer = setup.consumer().concurrency(4);
    let task = tokio::spawn(async move { consumer.run_parallel(handler).await });
    assert_eq!(task.await.unwrap().unwrap().processed, 200);
    assert!(has_overlapped.load(Ordering::SeqCst));
}

#[tokio::test(start_paused = true)]
async fn prefetch_is_limited_in_messages_and_bytes() {
    for (messages, bytes, expected) in [
        (0, usize::MAX, 1),
        (9, usize::MAX, 10),
        (usize::MAX, 5_500, 5),
        (9, 1, 1),
    ] {
        let setup = Setup::new();
        for n in 0..50 {
            setup.broker.publish("orders", &n.to_string(), [0; 1_000]);
        }
        let consumer = setup.consumer().prefetch(messages).prefetch_bytes(bytes);
        let consumer = consumer.until(tokio::time::sleep(Duration::from_secs(1)));
        consumer
            .run(async |_, _| std::future::pending::<Result<(), BoxError>>().await)
            .await
            .unwrap();
        let fetched: usize = (0..50).map(|n| setup.deliveries(n)).sum();
        assert!(
            (expected.max(2) - 1..=expected).contains(&fetched),
            "{fetched} of {messages}, {bytes}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn only_the_default_prefetch_grows_during_a_commit() {
    for (prefetch, expected) in [(None, 3), (Some(1), 2), (Some(0), 1)] {
        let setup = Setup::new();
        setup.publish((0..10).map(|n| n.to_string()));
        setup.store().next_commits([Commit::Hangs]);
        let consumer = prefetch.into_iter().fold(setup.consumer(), Consumer::prefetch);
        let run = tokio::time::timeout(Duration::from_secs(1), consumer.run(handle));
        run.await.unwrap_err();
        assert_eq!(
            (0..10).map(|n| setup.deliveries(n)).sum::<usize>(),
            expected,
            "{prefetch:?}"
        );
    }
}
