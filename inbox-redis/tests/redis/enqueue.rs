//! Enqueuing with shards, and at the limits of a transaction.

use std::time::Duration;

use inbox_consumer::Outbox;
use inbox_core::{Delivery, Enqueued, ErrorKind, Inbox, NewMessage, Pending, Transactions};
use inbox_redis::RedisInbox;
use inbox_test_servers::{Redis, redis_url, unique_name};
use inbox_test_support::{OneMessage, cancel_at};

use crate::{Database, id, proxy_before};

fn mail(size: usize) -> NewMessage {
    NewMessage::new("mail", vec![0; size]).unwrap()
}

#[tokio::test]
async fn message_goes_to_the_shard_of_its_transaction() {
    let builder = RedisInbox::builder().prefix(format!("{{{}}}:inbox", unique_name()));
    let shards = builder.connect_shards(&redis_url().parse().unwrap(), 2).await.unwrap();
    let [first, second] = [0, 1].map(|shard| Inbox::new(shards.stores()[shard].clone(), "mails").unwrap());
    let all = Inbox::new(shards, "mails").unwrap();
    let mut tx = second.store().begin().await.unwrap();
    assert_eq!(
        first.enqueue(&mut tx, mail(1)).await.unwrap_err().kind(),
        ErrorKind::InvalidInput
    );
    assert_eq!(all.enqueue(&mut tx, mail(1)).await.unwrap(), Enqueued::New);
    second.store().commit(tx).await.unwrap();
    assert_eq!(first.count_pending().await.unwrap().waiting, 0);
    assert_eq!(second.count_pending().await.unwrap().waiting, 1);
}

#[tokio::test]
async fn full_batch_can_enqueue_a_message_unless_it_is_too_large() {
    let server = Redis::start(&[&Redis::DURABLE[..], &["--proto-max-bulk-len", "2mb"]].concat());
    let inbox = Database::on(&server.url()).await.inbox;
    let batch: Vec<Delivery> = (0..1_000).map(|number| id(&number.to_string()).into()).collect();
    let mut tx = inbox.store().begin().await.unwrap();
    inbox.try_claim_batch(&mut tx, &batch).await.unwrap();
    assert_eq!(
        inbox.enqueue(&mut tx, mail(3 << 20)).await.unwrap_err().kind(),
        ErrorKind::InvalidInput
    );
    assert_eq!(inbox.enqueue(&mut tx, mail(1)).await.unwrap(), Enqueued::New);
    inbox.store().commit(tx).await.unwrap();
    assert_eq!(inbox.count_pending().await.unwrap().waiting, 1);
}

#[tokio::test]
async fn batch_takes_few_round_trips_and_commits_although_a_duplicate_was_processed_meanwhile() {
    const HOUR: Duration = Duration::from_secs(3600);
    let database = Database::new().await;
    let (proxy, url) = proxy_before(&database.url);
    let inbox = database.inbox_with(RedisInbox::builder().timeout(HOUR), &url).await;
    let (store, group) = (inbox.store(), inbox.group());
    let mut tx = store.begin().await.unwrap();
    assert_eq!(inbox.enqueue(&mut tx, mail(1)).await.unwrap(), Enqueued::New);
    store.commit(tx).await.unwrap();
    let running = store.take(group, 1, HOUR).await.unwrap()[0].message.lease();

    let mut batch = vec![mail(1)];
    batch.extend((0..600).map(|number| NewMessage::new(number.to_string(), "").unwrap()));
    let mut tx = store.begin().await.unwrap();
    proxy.round_trips();
    let answers = inbox.enqueue_batch(&mut tx, batch).await.unwrap();
    assert!(proxy.round_trips() < 60);
    assert_eq!(answers, [&[Enqueued::Duplicate][..], &[Enqueued::New; 600]].concat());
    store.finish_batch(group, &[running]).await.unwrap();
    store.commit(tx).await.unwrap();
    let taken = store.take(group, 1_000, HOUR).await.unwrap();
    assert!(
        taken
            .into_iter()
            .map(|taken| taken.message.original_id)
            .eq((0..600).map(|number| number.to_string()))
    );
}

#[tokio::test]
async fn commit_after_a_cancellation_has_the_message_or_fails() {
    let database = Database::new().await;
    for call in ["send", "enqueue", "enqueue_batch"] {
        for waits in 0.. {
            // A new store has a new connection, and knows nothing of the server yet.
            let inbox = database.inbox_with(RedisInbox::builder(), &database.url).await;
            let (outbox, name) = (Outbox::new(&inbox).unwrap(), format!("{call}-{waits}"));
            let message = NewMessage::new(&name, "").unwrap().subject("orders");
            let mut tx = inbox.store().begin().await.unwrap();
            tx.pipe().incr(database.effect(&name), 1);
            let enqueue = async {
                match call {
                    "send" => _ = outbox.send(&mut tx, message).await.unwrap(),
                    "enqueue" => _ = outbox.inbox().enqueue(&mut tx, message).await.unwrap(),
                    _ => _ = outbox.inbox().enqueue_batch(&mut tx, [message]).await.unwrap(),
                }
            };
            let has_finished = cancel_at(waits, enqueue).await.is_some();
            let is_committed = inbox.store().commit(tx).await.is_ok();
            let stored = inbox
                .store()
                .find_pending(&outbox.inbox().key(id(&name)))
                .await
                .unwrap();
            let has_effect = database.count_effects(&name).await == 1;
            assert_eq!(
                [is_committed, stored.is_some(), has_effect],
                [has_finished; 3],
                "{name}"
            );
            if has_finished {
                break;
            }
        }
    }
}

/// The time of `WATCH` grows with the square of the number of keys, and blocks the server.
#[tokio::test]
async fn too_many_new_messages_are_refused_before_their_keys_are_watched() {
    let server = Redis::start(&Redis::DURABLE);
    let database = Database::on(&server.url()).await;
    let patient = RedisInbox::builder().timeout(Duration::from_secs(600));
    let inbox = database.inbox_with(patient, &database.url).await;
    let batch = |numbers: std::ops::Range<u32>| {
        let message = |number: u32| NewMessage::new(number.to_string(), "").unwrap();
        numbers.map(message).collect::<Vec<_>>()
    };
    let mut tx = inbox.store().begin().await.unwrap();
    inbox.enqueue_batch(&mut tx, batch(0..100)).await.unwrap();
    database.run_words("CONFIG RESETSTAT").await;
    let error = inbox
        .enqueue_batch(&mut tx, batch(100..5_001))
        .await
        .map(drop)
        .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidInput, "{error}");
    assert!(error.to_string().contains("5000"), "{error}");
    let commands: String = database.run(inbox_redis::redis::cmd("INFO").arg("commandstats")).await;
    assert!(!commands.contains("cmdstat_watch"), "{commands}");
    inbox.store().commit(tx).await.unwrap();

    // Duplicates do not count.
    let mut tx = inbox.store().begin().await.unwrap();
    inbox.enqueue_batch(&mut tx, batch(0..5_100)).await.unwrap();
    assert_eq!(
        inbox.enqueue(&mut tx, mail(1)).await.unwrap_err().kind(),
        ErrorKind::InvalidInput
    );
    inbox.store().commit(tx).await.unwrap();
    assert_eq!(inbox.count_pending().await.unwrap().waiting, 5_100);
}
