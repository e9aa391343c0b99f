//! A handler chooses the time of the next attempt, and a dead letter can block its key.

use std::time::Duration;

use inbox_consumer::{Consumer, ConsumerCounts, MemoryBroker};
use inbox_core::{BoxError, Error, ErrorKind, Inbox, Message, MessageId, PendingState};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::order::key;
use crate::store::{Setup, Store, Tx, handle};

const MINUTE: Duration = Duration::from_secs(60);

#[derive(Debug, thiserror::Error)]
#[error(transparent)]
struct Wrapped(Error);

/// Returns `error` for the message `k 1` three times. Returns the counts, and the minute and attempt of each of its runs.
async fn run(consumer: Consumer<MemoryBroker, Store>, error: fn() -> Error) -> (ConsumerCounts, Vec<(u64, u32)>) {
    let (started, runs) = (Instant::now(), Mutex::new(Vec::new()));
    let run = consumer
        .poll_interval(MINUTE)
        .until(sleep(4 * MINUTE))
        .run(async |tx: &mut Tx, message: &Message| {
            handle(tx, message).await?;
            if message.original_id == "k 1" {
                let mut runs = runs.lock();
                runs.push((started.elapsed().as_secs() / MINUTE.as_secs(), message.attempt));
                if runs.len() <= 3 {
                    return Err(BoxError::from(Wrapped(error())));
                }
            }
            Ok(())
        });
    (run.await.unwrap(), runs.into_inner())
}

#[tokio::test(start_paused = true)]
async fn named_delay_replaces_the_backoff_and_uses_attempts() {
    for store in [Store::new(), Store::without_pending()] {
        let setup = Setup::with(store);
        setup.publish(["k 1"]);
        let (counts, runs) = run(setup.consumer(), || Error::retry_after(MINUTE, "429")).await;
        assert_eq!((counts.failed, runs), (3, vec![(0, 1), (1, 2), (2, 3), (3, 4)]));
    }
    let setup = Setup::new();
    setup.publish(["k 1"]);
    assert_eq!(
        run(setup.consumer().attempts(2), || Error::retry_after(MINUTE, "429"))
            .await
            .0
            .dead,
        1
    );
    assert_eq!(setup.find("k 1").await.unwrap().error, "429");
}

#[tokio::test(start_paused = true)]
async fn postponing_uses_no_attempt_and_keeps_the_order() {
    let setup = Setup::new();
    setup.publish(["k 1", "k 2", "other 1"]);
    let (counts, runs) = run(setup.consumer().attempts(1).in_order_of(key), || {
        Error::postpone(MINUTE, "not yet")
    })
    .await;
    assert_eq!(runs, [(0, 1), (1, 1), (2, 1), (3, 1)]);
    assert_eq!((counts.postponed, counts.failed, counts.dead), (3, 0, 0));
    assert_eq!(setup.store().effects(), ["other 1", "k 1", "k 2"]);
}

#[tokio::test(start_paused = true)]
async fn dead_letter_blocks_its_key_until_an_operator_decides() {
    // With one attempt, it dies on its way from the broker, and with two in the store.
    for (attempts, is_retried) in [(1, true), (1, false), (2, true), (2, false)] {
        let setup = Setup::new();
        setup.publish(["k 1", "k 2", "other 1"]);
        let consumer = || setup.consumer().in_order_of(key).batch(4);
        run(consumer().attempts(attempts), || Error::new(ErrorKind::Handler, "test")).await;
        let dead = setup.find("k 1").await.unwrap();
        assert_eq!((dead.state, dead.blocks_key), (PendingState::Dead, true));
        assert_eq!(setup.store().effects(), ["other 1"]);

        let (operator, id) = (
            Inbox::new(setup.store().memory.clone(), "billing").unwrap(),
            MessageId::new("k 1").unwrap(),
        );
        assert_eq!(operator.blocked(None, 9).await.unwrap()[0].first.message.id, id);
        let decided = if is_retried {
            operator.retry_checked(id).await
        } else {
            operator.discard(id).await
        };
        assert!(decided.unwrap());
        consumer().run(handle).await.unwrap();
        let expected: &[&str] = if is_retried {
            &["other 1", "k 1", "k 2"]
        } else {
            &["other 1", "k 2"]
        };
        assert_eq!(setup.store().effects(), expected);
    }
}
