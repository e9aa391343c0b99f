//! Tests of a consumer with several inboxes.

use std::time::Duration;

use inbox_core::{ErrorKind, Message, MessageId};
use tokio::time::sleep;

use crate::store::{Setup, Tx, handle, write};

#[tokio::test(start_paused = true)]
async fn each_message_is_processed_and_retried_in_its_shard() {
    let first = Setup::new();
    let second = Setup {
        broker: first.broker.clone(),
        ..Setup::new()
    };
    first.publish(["0 a", "1 a", "1 fails", "7 a", "0 b", "1 a"]);
    for _ in 0..2 {
        let shards = [first.clone(), second.clone()];
        let inboxes = shards.iter().map(|shard| shard.inbox.clone()).collect();
        let consumer = first
            .consumer()
            .batch(10)
            .sharded(inboxes, |message| usize::from(message.payload[0] - b'0'));
        let consumer = consumer.until(async move {
            shards[0].done().await;
            shards[1].done().await;
        });
        let counts = consumer.run(async |tx: &mut Tx, message: &Message| {
            write(tx, message);
            if message.payload == b"1 fails" && message.attempt == 1 {
                Err("test failure")
            } else {
                Ok(())
            }
        });
        assert_eq!(counts.await.unwrap().dead, 1);
        assert_eq!(first.store().effects(), ["0 a", "0 b"]);
        assert_eq!(second.store().effects(), ["1 a", "1 fails"]);
        // A retry must not process it in the wrong shard.
        assert!(first.inbox.retry_checked(MessageId::new("7 a").unwrap()).await.unwrap());
    }
}

#[tokio::test]
async fn consumer_needs_an_inbox() {
    let error = Setup::new()
        .consumer()
        .sharded(Vec::new(), |_| 0)
        .run(handle)
        .await
        .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidInput);
}

#[tokio::test(start_paused = true)]
async fn other_shards_continue_while_one_is_down() {
    const MINUTE: Duration = Duration::from_secs(60);
    for (down, fails_at_the_start) in [(0, true), (0, false), (1, true), (1, false)] {
        let shards = [Setup::new(), Setup::new()];
        let (source, up) = (&shards[0], 1 - down);
        shards[down].store().set_down(fails_at_the_start);
        let inboxes = shards.iter().map(|shard| shard.inbox.clone()).collect();
        let consumer = source.consumer().prefetch(10).until(sleep(3 * MINUTE));
        let consumer = consumer.sharded(inboxes, |message| usize::from(message.payload[0] - b'0'));
        let run = consumer.run(async |tx: &mut Tx, message: &Message| {
            write(tx, message);
            if message.payload.ends_with(b"fails") && message.attempt == 1 {
                return Err("test failure");
            }
            Ok(())
        });
        let outage = async {
            sleep(Duration::from_millis(1_010)).await;
            shards[down].store().set_down(true);
            source.publish((0..5).map(|n| format!("{down} {n}")));
            source.publish((0..50).map(|n| format!("{up} {n} fails")));
            sleep(MINUTE).await;
            assert_eq!(shards[up].store().effects().len(), 50, "{down}, {fails_at_the_start}");
            shards[down].store().set_down(false);
        };
        let counts = tokio::join!(run, outage).0.unwrap();
        assert_eq!((counts.processed, counts.failed, counts.duplicates), (55, 50, 0));
    }
}
