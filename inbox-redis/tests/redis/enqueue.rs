//! Enqueuing with shards, and at the limits of a transaction.

use std::time::Duration;

use inbox_core::{Delivery, Enqueued, ErrorKind, Inbox, NewMessage, Pending, Transactions};
use inbox_redis::RedisInbox;
use inbox_test_servers::{Redis, redis_url, unique_name};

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
    let server = Redis::start(&["--proto-max-bulk-len", "2mb"]);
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
