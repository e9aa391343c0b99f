//! Shards and URLs. The target `replicated` tests them on a cluster.

use std::time::Duration;

use inbox_core::{
    BoxError, ErrorKind, Inbox, Message, Pending, PendingMessage, PendingState, Result, Transactions, Upkeep,
};
use inbox_redis::{RedisInbox, Servers, Shards};
use inbox_test_servers::{Redis, redis_url, unique_name};
use inbox_test_support::OneMessage;

use crate::id;
use crate::lanes::park;

async fn connect(prefix: &str, count: usize) -> Result<Shards> {
    RedisInbox::builder()
        .prefix(prefix)
        .connect_shards(&redis_url().parse()?, count)
        .await
}

fn unique_prefix() -> String {
    format!("{{{}}}:inbox", unique_name())
}

/// If these values changed, stored records would no longer be found.
#[tokio::test]
async fn keys_and_their_shards_never_change() {
    let server = Redis::start(&Redis::DURABLE);
    let builder = RedisInbox::builder().prefix("{billing}:inbox");
    let shards = builder.connect_shards(&server.url().parse().unwrap(), 3).await.unwrap();
    let keys: Vec<String> = shards.stores().iter().map(|store| store.tagged("x")).collect();
    assert_eq!(keys, ["{billing.0.0}:x", "{billing.1.2}:x", "{billing.2.1}:x"]);
    assert_eq!(
        ["a", "b", "c", "d", "e", "f"].map(|key| shards.index_of(key)),
        [0, 2, 2, 1, 2, 2]
    );
}

#[tokio::test]
async fn changed_number_of_shards_is_refused() {
    let process = async |prefix: &str| {
        let store = RedisInbox::builder().prefix(prefix).connect(redis_url()).await?;
        Inbox::new(store, "group")?
            .process(id("a"), async |_| Ok::<_, BoxError>(()))
            .await
    };
    let sharded = unique_prefix();
    connect(&sharded, 4).await.unwrap();
    for count in [1, 5] {
        let error = connect(&sharded, count).await.unwrap_err();
        assert!(
            error.kind() == ErrorKind::Schema && error.to_string().contains("pass 4"),
            "{error}"
        );
    }
    assert_eq!(process(&sharded).await.unwrap_err().kind(), ErrorKind::Schema);
    connect(&sharded, 4).await.unwrap();

    let empty = unique_prefix();
    connect(&empty, 1).await.unwrap();
    assert_eq!(connect(&empty, 4).await.unwrap_err().kind(), ErrorKind::Schema);

    let plain = unique_prefix();
    assert!(process(&plain).await.is_ok());
    assert_eq!(connect(&plain, 4).await.unwrap_err().kind(), ErrorKind::Schema);
    let one = Inbox::new(connect(&plain, 1).await.unwrap(), "group").unwrap();
    assert!(one.find(id("a")).await.unwrap().is_some());

    for (prefix, count) in [("{a}", 0), ("{a}", 257), ("no-tag", 2)] {
        assert_eq!(
            connect(prefix, count).await.unwrap_err().kind(),
            ErrorKind::InvalidInput
        );
    }
}

#[tokio::test]
async fn operators_see_all_shards_as_one_store() {
    let server = Redis::start(&Redis::DURABLE);
    let servers = server.url().parse().unwrap();
    let builder = RedisInbox::builder().prefix("{billing}:inbox");
    let shards = builder.clone().connect_shards(&servers, 3).await.unwrap();
    let names = ["a", "b", "c", "d", "e", "f", "g"];
    for name in names {
        let inbox = Inbox::new(shards.store_of(name).clone(), "group").unwrap();
        let dead = PendingMessage::new(inbox.group().clone(), Message::new(id(name), name), PendingState::Dead);
        let mut tx = inbox.store().begin().await.unwrap();
        assert!(inbox.try_claim(&mut tx, id(name)).await.unwrap().is_new());
        assert!(inbox.store().park(&mut tx, &dead, Duration::ZERO).await.unwrap());
        inbox.store().commit(tx).await.unwrap();
    }

    let all = Inbox::new(builder.find_shards(&servers).await.unwrap(), "group").unwrap();
    assert_eq!(all.check().await.unwrap().to_string(), "healthy");
    assert_eq!(all.store().groups().await.unwrap(), [all.group().clone()]);
    assert_eq!(all.store().count_records(all.group()).await.unwrap().total, 7);
    let mut listed = Vec::new();
    for _page in 0..5 {
        listed.extend(all.list_pending(None, listed.last(), 2).await.unwrap());
    }
    assert!(listed.iter().map(|pending| pending.message.id).eq(names.map(id)));
    assert!(all.retry_checked(id("a")).await.unwrap() && all.discard(id("b")).await.unwrap());
    let counts = all.count_pending().await.unwrap();
    assert_eq!([counts.waiting, counts.discarded, counts.dead], [1, 1, 5]);
    assert_eq!(all.store().begin().await.unwrap_err().kind(), ErrorKind::Unsupported);
}

#[tokio::test]
async fn lanes_of_all_shards_are_listed_once_in_pages() {
    let shards = connect(&unique_prefix(), 2).await.unwrap();
    for (store, lanes) in shards.stores().iter().zip([["a", "c", "d"], ["b", "d", "e"]]) {
        let inbox = Inbox::new(store.clone(), "group").unwrap();
        park(&inbox, &lanes.map(|lane| (lane, lane, None))).await;
    }
    let group = "group".try_into().unwrap();
    assert_eq!(shards.lanes(&group, None, 3).await.unwrap(), ["e", "d", "c"]);
    assert_eq!(shards.lanes(&group, Some("c"), 3).await.unwrap(), ["b", "a"]);
}

#[tokio::test]
async fn pause_and_resume_reach_every_shard() {
    let shards = connect(&unique_prefix(), 7).await.unwrap();
    let all = Inbox::new(shards.clone(), "group").unwrap();
    for is_paused in [true, false] {
        for is_first in [true, false] {
            let has_changed = if is_paused {
                all.pause().await
            } else {
                all.resume().await
            };
            assert_eq!(has_changed.unwrap(), is_first);
        }
        assert_eq!(all.paused_since().await.unwrap().is_some(), is_paused);
        for store in shards.stores() {
            let shard = Inbox::new(store.clone(), "group").unwrap();
            assert_eq!(shard.paused_since().await.unwrap().is_some(), is_paused);
        }
    }
}

#[test]
fn urls_are_read_and_never_show_a_password() {
    for (url, expected) in [
        ("valkey://:secret@a/2?replicas=1", Ok("a:6379")),
        ("redis+cluster://user:secret,@a,b:7000", Ok("a:6379,b:7000")),
        (
            "redis+sentinel://a,b:1/main/2?sentinel_password=secret",
            Ok("a:26379,b:1"),
        ),
        ("redis+sentinel://:secret@a,b", Err("name of the primary")),
        ("redis://:secret@a,b", Err("redis+cluster://")),
        ("redis+cluster://:secret@a:port", Err("port")),
        ("redis://:secret@a?replicas=all", Err("number")),
        ("redis+ring://:secret@a", Err("URL")),
        ("", Err("redis://")),
    ] {
        let servers = url.parse::<Servers>();
        assert!(!format!("{servers:?}").contains("secret"), "{url}");
        match expected {
            Ok(hosts) => assert_eq!(servers.unwrap().to_string(), hosts),
            Err(hint) => assert!(servers.unwrap_err().to_string().contains(hint), "{url}"),
        }
    }
}
