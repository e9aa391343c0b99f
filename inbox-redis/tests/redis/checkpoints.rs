//! The keys of checkpoints, their timeline, and the checkpoints of shards.

use std::time::{Duration, SystemTime};

use inbox_core::for_consumers::{Canary, CheckpointTable, GroupNotes};
use inbox_core::{
    BoxError, Checkpoint, CheckpointRows, Checkpoints, ErrorKind, Inbox, InboxStore, Message, Purge, Transactions,
    Upkeep,
};
use inbox_redis::redis::cmd;
use inbox_redis::{RedisInbox, Shards};
use inbox_test_servers::{Redis, redis_url, unique_name};

use crate::{Database, WAIT, id, proxy_before};

async fn read(inbox: &Inbox<RedisInbox>) -> CheckpointRows {
    let mut rows = None;
    WAIT.eventually("the server", async || {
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
    let other = Redis::start(&Redis::DURABLE);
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
    let (old, new) = (Redis::start(&Redis::DURABLE), Redis::start(&Redis::DURABLE));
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
async fn redating_renews_the_ttl_of_a_record_and_its_answer_but_gives_a_pending_record_none() {
    let database = Database::new().await;
    let expiring = inbox_redis::RedisInbox::builder().retention(Duration::from_secs(86_400));
    let (inbox, prefix) = (database.inbox_with(expiring, &database.url).await, &database.prefix);
    let store = inbox.store();
    let mut tx = store.begin().await.unwrap();
    assert!(
        inbox
            .try_claim(&mut tx, id("a").with_payload("a"))
            .await
            .unwrap()
            .is_new()
    );
    store
        .write_answer(&mut tx, &inbox.key(id("a")), b"created")
        .await
        .unwrap();
    inbox.enqueue(&mut tx, Message::new(id("b"), "b").into()).await.unwrap();
    store.commit(tx).await.unwrap();
    let keys = [id("a").to_string(), format!("answer:{}", id("a")), id("b").to_string()];
    let [record, answer, pending] = keys.map(|name| format!("{prefix}:{name}:group"));
    for key in [&record, &answer] {
        assert!(database.run::<bool>(cmd("EXPIRE").arg(key).arg(600)).await);
    }

    for id in [id("a"), id("b")] {
        let at = inbox.find(id).await.unwrap().unwrap().processed_at.unwrap();
        let redated = store
            .redate_record(&inbox.key(id), at, at + Duration::from_secs(1))
            .await;
        assert!(redated.unwrap().is_some());
    }
    for key in [record, answer] {
        assert!(database.run::<i64>(cmd("TTL").arg(key)).await > 600);
    }
    assert_eq!(database.run::<i64>(cmd("TTL").arg(pending)).await, -1);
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

/// Returns an inbox for each of three shards, and one for all of them.
async fn three_shards() -> (Vec<Inbox<RedisInbox>>, Inbox<Shards>) {
    let builder = RedisInbox::builder().prefix(format!("{{{}}}:inbox", unique_name()));
    let shards = builder.connect_shards(&redis_url().parse().unwrap(), 3).await.unwrap();
    shards.setup().await.unwrap();
    let each = shards.stores().iter().map(|store| Inbox::new(store.clone(), "group"));
    (each.map(Result::unwrap).collect(), Inbox::new(shards, "group").unwrap())
}

async fn table(inbox: &Inbox<RedisInbox>) -> CheckpointTable<'_> {
    CheckpointTable::read(inbox.store(), inbox.group()).await.unwrap()
}

/// A shard without the mark would survey the old messages, and cover them again.
#[tokio::test]
async fn a_reset_leaves_its_mark_in_every_shard() {
    let (each, all) = three_shards().await;
    for (next, inbox) in (10..).zip(&each) {
        let mut checkpoint = Checkpoint::new("billing", "orders/0", next, SystemTime::now());
        checkpoint.is_open = false;
        assert!(table(inbox).await.write(&checkpoint).await.unwrap());
    }
    assert_eq!(all.reset_checkpoints().await.unwrap(), 3);
    let mut marks = Vec::new();
    for inbox in &each {
        marks.push(table(inbox).await.reset_at("orders/0"));
    }
    assert_eq!(marks, [Some(10), Some(11), Some(12)]);
}

/// The seals of all shards have the same id, and so have their first canaries.
#[tokio::test]
async fn statistics_leave_out_the_canaries_and_the_seal_of_every_shard() {
    let (each, all) = three_shards().await;
    for (index, inbox) in each.iter().enumerate() {
        let (mut table, mut notes) = (table(inbox).await, GroupNotes::default());
        for _ in 0..=index {
            notes.canaries.push(notes.next_canary(table.now()));
        }
        assert!(table.write_notes(&notes).await.unwrap());
        let ids = notes.canaries.iter().map(Canary::id);
        for id in ids.chain([CheckpointTable::seal_id(), id(&format!("order-{index}"))]) {
            let outcome = inbox.process(id, async |_| Ok::<_, BoxError>(())).await;
            assert!(outcome.unwrap().may_acknowledge());
        }
    }
    let counts = async || {
        let stats = all.group_stats(60).await.unwrap();
        (stats.done(), stats.done_per_minute.iter().sum::<u64>())
    };
    assert_eq!(counts().await, (3, 3));

    // These two expire in only one shard.
    let canary = table(&each[1]).await.notes().unwrap().canaries[0].id();
    for id in [canary, CheckpointTable::seal_id()] {
        assert!(each[1].store().forget(&all.key(id)).await.unwrap());
    }
    assert_eq!(counts().await, (3, 3));
}

/// A wrapper that does not forward `per_shard` pauses in this way.
#[tokio::test]
async fn a_pause_that_is_written_to_the_joined_rows_reaches_every_shard() {
    let (each, all) = three_shards().await;
    let read = all.store().read_checkpoints(all.group(), "paused").await.unwrap();
    let swap = read.swap("paused", Some(r#"{"since":1}"#));
    assert!(all.store().swap_checkpoint(all.group(), swap).await.unwrap());
    for inbox in &each {
        assert!(inbox.paused_since().await.unwrap().is_some());
    }
}
