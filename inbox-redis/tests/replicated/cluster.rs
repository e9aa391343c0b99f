//! Shards, moved slots and failovers in a cluster.

use std::num::NonZeroU32;
use std::ops::RangeInclusive;
use std::time::Duration;

use inbox_consumer::{Consumer, MemoryBroker};
use inbox_core::{BoxError, ConsumerGroup, ErrorKind, Inbox, Purge, Transactions, Upkeep};
use inbox_redis::redis::cmd;
use inbox_redis::{RedisInbox, RedisTx};
use inbox_test_servers::RedisCluster;
use inbox_test_support::{OneMessage, Wait};

use crate::load::Load;
use crate::{assert_wakes, connect, id, patiently, query, timeline};

async fn spread_and_reshard(mut cluster: RedisCluster) {
    let shards = connect(&format!("{}?replicas=1", cluster.url()), 6).await;
    let health = shards.check().await.unwrap();
    assert!(health.is_healthy() && health.findings().len() == 1, "{health}");
    assert!(health.to_string().contains("while a hash slot moves"), "{health}");
    let mut load = Load::start(&shards).await;
    load.advance().await;
    let key = |shard: usize| shards.stores()[shard].tagged("effects");
    // Count only the first messages, because more are written between the looks.
    let ids: Vec<String> = (0..300).map(|number| id(&number.to_string()).to_string()).collect();
    for primary in 0..3 {
        let keys = cluster.node(primary).run("KEYS *");
        let records = ids.iter().filter(|id| keys.contains(*id)).count();
        assert!(records * 5 >= ids.len(), "primary {primary} has {records} records");
    }

    for shard in [0, 3] {
        cluster.move_slot_with(&key(shard), || std::thread::sleep(Duration::from_millis(200)));
        load.advance().await;
    }
    let before = timeline(&shards.stores()[0]).await;
    cluster.fail_over(&key(0));
    load.advance().await;
    assert_ne!(timeline(&shards.stores()[0]).await, before);
    assert_wakes(&shards.stores()[0]).await;
    let old = cluster.crash_primary(&key(1));
    cluster.start_again(old);
    load.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn records_are_spread_and_resharding_under_load_loses_and_repeats_nothing() {
    spread_and_reshard(RedisCluster::start()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn valkey_is_resharded_under_load_too() {
    spread_and_reshard(RedisCluster::start_valkey()).await;
}

#[tokio::test]
async fn effect_in_another_slot_is_refused_before_anything_is_written() {
    let cluster = RedisCluster::start();
    let shards = connect(&cluster.url(), 6).await;
    let inbox = Inbox::new(shards.stores()[0].clone(), "group").unwrap();
    // A slot on the same primary, and one on another.
    for other in [&shards.stores()[1], &shards.stores()[5]] {
        let outcome = inbox.process(id("a"), async |tx| {
            tx.pipe().incr(inbox.store().tagged("n"), 1).incr(other.tagged("n"), 1);
            Ok::<_, BoxError>(())
        });
        let error = outcome.await.unwrap_err();
        assert!(
            error.kind() == ErrorKind::Handler && error.to_string().contains("hash tag"),
            "{error:?}"
        );
        for store in [inbox.store(), other] {
            assert!(!query::<bool>(store, cmd("EXISTS").arg(store.tagged("n"))).await);
        }
        assert!(inbox.find(id("a")).await.unwrap().is_none());
    }
}

async fn claim(inbox: &Inbox<RedisInbox>, message: &str) -> RedisTx {
    patiently(async || {
        let mut tx = inbox.store().begin().await?;
        assert!(inbox.try_claim(&mut tx, id(message)).await?.is_new());
        tx.pipe().incr(inbox.store().tagged(message), 1);
        Ok(tx)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn open_transaction_does_not_follow_its_slot() {
    let cluster = RedisCluster::start();
    // The URL of any single node is enough, even that of a replica.
    let shards = connect(&cluster.node(4).url(), 1).await;
    let store = &shards.stores()[0];
    let inbox = Inbox::new(store.clone(), "group").unwrap();
    let key = store.tagged("a");
    let [during, away, back] = [
        claim(&inbox, "a").await,
        claim(&inbox, "a").await,
        claim(&inbox, "a").await,
    ];
    let refused = async |tx| assert!(store.commit(tx).await.unwrap_err().is_retryable());

    let halfway = async {
        refused(during).await;
        let taken = store.take(inbox.group(), 1, Duration::ZERO).await;
        assert_eq!(taken.unwrap_err().kind(), ErrorKind::Unavailable);
    };
    tokio::task::block_in_place(|| {
        cluster.move_slot_with(&key, || tokio::runtime::Handle::current().block_on(halfway));
    });
    store.commit(claim(&inbox, "a").await).await.unwrap();
    refused(away).await;
    cluster.move_slot(&key);
    cluster.move_slot(&key);
    refused(back).await;
    assert_eq!(query::<u8>(store, cmd("GET").arg(&key)).await, 1);
}

#[tokio::test]
async fn each_retention_reaches_the_existing_records_of_every_primary() {
    const WEEK: Duration = Duration::from_secs(7 * 24 * 60 * 60);
    let cluster = RedisCluster::start();
    let builder = RedisInbox::builder().prefix("{billing}:inbox");
    let servers = cluster.url().parse().unwrap();
    let shards = patiently(|| builder.clone().connect_shards(&servers, 6)).await;
    let process = async |store: &RedisInbox, group: &str, message: &str| {
        let inbox = Inbox::new(store.clone(), group).unwrap();
        let outcome = inbox.process(id(message), async |_| Ok::<_, BoxError>(())).await;
        assert!(outcome.unwrap().may_acknowledge());
    };
    for store in shards.stores() {
        for group in ["builder", "consumer", "background", "purged", "kept"] {
            for message in ["a", "b"] {
                process(store, group, message).await;
            }
        }
    }
    let all_have = async |group: &str, expected: RangeInclusive<i64>| {
        let group = ConsumerGroup::new(group).unwrap();
        let mut have = true;
        for store in shards.stores() {
            have &= expected.contains(&query(store, cmd("TTL").arg(store.key(&group, id("a")))).await);
        }
        have
    };
    let expire = async |group: &str| {
        let wait = Wait::seconds(120).every_millis(50);
        wait.eventually(group, async || all_have(group, 600_000..=604_800).await)
            .await;
    };

    let expiring = builder.clone().retention(WEEK).find_shards(&servers).await.unwrap();
    for store in expiring.stores() {
        process(store, "builder", "new").await;
    }
    expire("builder").await;

    let inboxes = shards
        .stores()
        .iter()
        .map(|store| Inbox::new(store.clone(), "consumer").unwrap());
    let inboxes: Vec<_> = inboxes.collect();
    let consumer = Consumer::new(MemoryBroker::new(), inboxes[0].clone());
    let consumer = consumer.sharded(inboxes, |_| 0).retention(WEEK);
    let background = Inbox::new(shards.clone(), "background").unwrap();
    tokio::select! {
        ended = Box::pin(consumer.run(async |_, _| Ok::<_, BoxError>(()))) => panic!("{ended:?}"),
        () = background.purge_every(WEEK, Purge::older_than(WEEK)).unwrap() => unreachable!(),
        () = async { expire("consumer").await; expire("background").await } => {}
    }

    let purged = Inbox::new(shards.clone(), "purged").unwrap();
    let age = Duration::from_micros(1);
    assert_eq!(purged.count_old(age).await.unwrap(), 12);
    let purge = Purge::older_than(age).in_steps_of(NonZeroU32::MIN);
    assert_eq!(purged.purge_with(purge, |_| ()).await.unwrap(), 12);
    assert!(all_have("purged", -2..=-2).await);
    assert!(all_have("kept", -1..=-1).await);
}
