//! The keys of checkpoints, their timeline, and the checkpoints of shards.

use std::time::SystemTime;

use inbox_core::for_consumers::CheckpointTable;
use inbox_core::{Checkpoint, CheckpointRows, Checkpoints, ErrorKind, Inbox, Purge, Transactions};
use inbox_redis::RedisInbox;
use inbox_redis::redis::cmd;
use inbox_test_servers::{Redis, redis_url, unique_name};

use crate::{Database, id, proxy_before, until};

async fn read(inbox: &Inbox<RedisInbox>) -> CheckpointRows {
    let mut rows = None;
    until("the server", async || {
        rows = inbox.store().read_checkpoints(inbox.group(), "").await.ok();
        rows.is_some()
    })
    .await;
    rows.unwrap()
}

async fn swap(inbox: &Inbox<RedisInbox>, read: &CheckpointRows, text: &str) -> bool {
    let swap = read.swap("a", Some(text));
    inbox.store().swap_checkpoint(inbox.group(), swap).await.unwrap()
}

#[tokio::test]
async fn restart_and_promotion_change_the_timeline() {
    let mut server = Redis::start(&Redis::DURABLE);
    let inbox = Database::on(&server.url()).await.inbox;
    assert!(swap(&inbox, &read(&inbox).await, "1").await);
    let first = read(&inbox).await;
    server.kill();
    server.start_again();
    let second = read(&inbox).await;
    assert_eq!(second.rows, first.rows);
    assert!(!swap(&inbox, &first, "2").await);

    // This primary refuses to replicate without its password.
    let other = Redis::start(&[]);
    other.run("CONFIG SET requirepass secret");
    server.run(&format!("REPLICAOF 127.0.0.1 {}", other.port()));
    let error = inbox.store().read_checkpoints(inbox.group(), "").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    server.run("REPLICAOF NO ONE");
    assert!(!swap(&inbox, &second, "2").await);
    assert!(swap(&inbox, &read(&inbox).await, "2").await);
}

/// The replaced primary keeps its clients, and still accepts their commits.
#[tokio::test]
async fn connections_to_a_replaced_primary_are_not_used_after_the_timeline_has_changed() {
    let (old, new) = (Redis::start(&[]), Redis::start(&[]));
    let database = Database::on(&new.url()).await;
    let (proxy, url) = proxy_before(&old.url());
    let inbox = database.inbox_with(RedisInbox::builder(), &url).await;
    let (store, before) = (inbox.store(), read(&inbox).await);
    let open = store.begin().await.unwrap();
    proxy.redirect(new.port());
    assert_ne!(read(&inbox).await.timeline, before.timeline);
    assert!(!swap(&inbox, &before, "1").await);
    store.rollback(open).await.unwrap();
    assert!(database.process(&inbox, "a").await.is_ok());
    assert_eq!(database.count_effects("a").await, 1);
}

#[tokio::test]
async fn keys_never_expire_and_either_can_be_deleted() {
    let database = Database::new().await;
    let (inbox, prefix) = (&database.inbox, &database.prefix);
    for key in ["checkpoint:a", "checkpoints"].map(|name| format!("{prefix}:{name}:group")) {
        let empty = read(inbox).await;
        assert!(empty.rows.is_empty() && swap(inbox, &empty, "1").await);
        assert_eq!(database.run::<i64>(cmd("TTL").arg(&key)).await, -1);
        database.run_words(&format!("DEL {key}")).await;
    }
    assert!(swap(inbox, &read(inbox).await, "2").await);
}

#[tokio::test]
async fn operators_list_override_and_reset_the_checkpoints_of_all_shards() {
    let builder = RedisInbox::builder().prefix(format!("{{{}}}:inbox", unique_name()));
    let shards = builder.connect_shards(&redis_url().parse().unwrap(), 3).await.unwrap();
    let all = Inbox::new(shards.clone(), "group").unwrap();
    let table_of = async |index: usize| {
        CheckpointTable::read(&shards.stores()[index], all.group())
            .await
            .unwrap()
    };
    let write_all = async || {
        for (next, index) in (0..).zip(0..3) {
            let mut checkpoint = Checkpoint::new("billing", "orders/0", next, SystemTime::now());
            // That takes several rows.
            checkpoint
                .finished
                .extend((0..2_000 + next).map(|index| 2 * index..2 * index + 1));
            assert!(table_of(index).await.write(&checkpoint).await.unwrap());
        }
    };
    write_all().await;
    let listed = all.checkpoints().await.unwrap();
    assert!(listed.iter().map(|checkpoint| checkpoint.next).eq(0..3), "{listed:?}");
    assert!(listed.iter().map(|one| one.finished.iter().count()).eq(2_000..2_003));

    assert_eq!(all.release_checkpoints(std::time::Duration::ZERO).await.unwrap(), 3);
    for (mut expected, released) in listed.into_iter().zip(all.checkpoints().await.unwrap()) {
        expected.is_released = true;
        assert_eq!(released, expected);
    }

    assert!(!all.forget(id("a")).await.unwrap());
    for index in 0..3 {
        assert_eq!(table_of(index).await.forgotten().await.unwrap(), [id("a")].into());
    }
    assert_eq!(all.reset_checkpoints().await.unwrap(), 3);
    assert_eq!(all.checkpoints().await.unwrap(), []);
    assert!(
        shards
            .read_checkpoints(all.group(), "part/")
            .await
            .unwrap()
            .rows
            .is_empty()
    );
    write_all().await;
    all.purge_with(Purge::everything(), |_| ()).await.unwrap();
    assert_eq!(all.checkpoints().await.unwrap(), []);
}
