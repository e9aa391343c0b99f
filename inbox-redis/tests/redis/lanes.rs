//! The keys and the cost of named lanes. The conformance suite tests their rules.

use std::time::Duration;

use inbox_core::{
    AfterUpdate, Inbox, LaneQuota, Lease, Message, Pending, PendingMessage, PendingState, Purge, Take, Transactions,
    Update, Upkeep,
};
use inbox_redis::RedisInbox;
use inbox_redis::redis::{InfoDict, cmd};
use inbox_test_servers::Redis;
use inbox_test_support::OneMessage;

use crate::{Database, id};

const MINUTE: Duration = Duration::from_secs(60);

/// Parks waiting messages, each given as its name, its lane and its ordering key.
pub(crate) async fn park(inbox: &Inbox<RedisInbox>, messages: &[(&str, &str, Option<&str>)]) {
    let mut tx = inbox.store().begin().await.unwrap();
    for &(name, lane, ordering_key) in messages {
        assert!(inbox.try_claim(&mut tx, id(name)).await.unwrap().is_new());
        let mut pending = PendingMessage::new(inbox.group().clone(), Message::new(id(name), ""), PendingState::Waiting);
        pending.lane = lane.into();
        pending.ordering_key = ordering_key.map(Into::into);
        assert!(inbox.store().park(&mut tx, &pending, Duration::ZERO).await.unwrap());
    }
    inbox.store().commit(tx).await.unwrap();
}

pub(crate) fn from_lane(lane: &str) -> Take {
    Take::new(10, MINUTE).per_key(10).lanes([LaneQuota::new(lane, 10)])
}

async fn take(inbox: &Inbox<RedisInbox>, lane: &str) -> Vec<Lease> {
    let taken = inbox.store().take_batch(inbox.group(), &from_lane(lane)).await.unwrap();
    taken.messages.iter().map(|taken| taken.message.lease()).collect()
}

async fn lanes(inbox: &Inbox<RedisInbox>) -> Vec<String> {
    let (store, group) = (inbox.store(), inbox.group());
    let lanes = store.lanes(group, None, 100).await.unwrap();
    let taken = store.take_batch(group, &Take::new(0, MINUTE)).await.unwrap();
    assert_eq!(taken.has_named_lanes, !lanes.is_empty());
    lanes
}

#[tokio::test]
async fn lane_is_listed_only_while_it_has_waiting_messages_and_leaves_no_keys() {
    let database = Database::private().await;
    let (inbox, store, group) = (&database.inbox, database.inbox.store(), database.inbox.group());
    let names = ["taken", "discarded", "canceled", "deleted by hand"];
    park(inbox, &names.map(|name| (name, name, None))).await;
    assert_eq!(
        lanes(inbox).await,
        ["taken", "discarded", "deleted by hand", "canceled"]
    );
    assert_eq!(inbox.count_pending().await.unwrap().waiting, 4);

    let lease = take(inbox, "taken").await[0];
    assert!(store.discard(&inbox.key(id("discarded"))).await.unwrap());
    let mut tx = store.begin().await.unwrap();
    let canceled = store.replace(&mut tx, &inbox.key(id("canceled")), None).await;
    assert_eq!(canceled.unwrap().unwrap().lane, "canceled");
    store.commit(tx).await.unwrap();
    let hash = format!("{}:pending:{}:group", database.prefix, id("deleted by hand"));
    database.run_words(&format!("DEL {hash}")).await;
    assert_eq!(take(inbox, "deleted by hand").await, []);
    assert_eq!(lanes(inbox).await, [""; 0]);

    let moved = Update::release(lease).lane("moved");
    assert!(store.update_one(group, moved).await.unwrap());
    assert!(store.retry(&inbox.key(id("discarded"))).await.unwrap());
    assert_eq!(lanes(inbox).await, ["moved", "discarded"]);

    // Listing drops the entries of the deleted hash.
    for state in [None, Some(PendingState::Waiting)] {
        let listed = inbox.list_pending(state, None, 10).await.unwrap();
        assert!(listed.iter().map(|pending| &pending.lane).eq(["moved", "discarded"]));
    }
    for name in ["taken", "discarded"] {
        assert!(store.discard(&inbox.key(id(name))).await.unwrap());
    }
    assert!(store.forget(&inbox.key(id("taken"))).await.unwrap());
    inbox.purge_with(Purge::everything(), |_| ()).await.unwrap();
    let keys = cmd("KEYS").arg(format!("{}:*", database.prefix)).take();
    let mut keys: Vec<String> = database.run(&keys).await;
    keys.retain(|key| !key.contains(":checkpoint"));
    assert_eq!(keys, [""; 0]);
}

#[tokio::test]
async fn names_with_colons_do_not_mix_lanes_of_different_groups() {
    let database = Database::new().await;
    let [one, other] = ["b:c", "c"].map(|group| database.inbox.for_group(group).unwrap());
    park(&one, &[("one", "a", None)]).await;
    park(&other, &[("other", "a:b", None)]).await;
    assert_eq!(take(&other, "a:b").await.len(), 1);
    assert_eq!(lanes(&other).await, [""; 0]);
    assert_eq!(lanes(&one).await, ["a"]);
}

#[tokio::test]
async fn ordering_key_is_handed_over_across_lanes_and_listeners_are_told() {
    let server = Redis::start(&Redis::DURABLE);
    let database = Database::on(&server.url()).await;
    let (inbox, store, group) = (&database.inbox, database.inbox.store(), database.inbox.group());
    let notifications = |calls: u8| {
        let expected = format!("cmdstat_publish:calls={calls},");
        assert!(server.run("INFO commandstats").contains(&expected), "{calls}");
    };
    let messages = [("a", "low"), ("b", "high"), ("c", ""), ("d", "high")];
    park(inbox, &[("a", "low", Some("key"))]).await;
    notifications(1);
    let first = take(inbox, "low").await;
    park(inbox, &messages.map(|(name, lane)| (name, lane, Some("key")))[1..]).await;
    assert_eq!(take(inbox, "high").await, []);
    let blocked = Update::new(first[0], AfterUpdate::Block);
    assert!(store.update_one(group, blocked).await.unwrap());
    assert_eq!(take(inbox, "high").await, []);
    notifications(1);

    assert!(store.discard(&inbox.key(id("a"))).await.unwrap());
    notifications(2);
    for (name, lane) in &messages[1..] {
        let taken = take(inbox, lane).await;
        assert!(taken.iter().map(|lease| lease.id).eq([id(name)]), "{name}");
        store.finish_batch(group, &taken).await.unwrap();
    }
    assert_eq!(lanes(inbox).await, [""; 0]);
}

/// Counts the commands that the server runs, including those in scripts.
#[tokio::test]
async fn work_does_not_grow_with_the_messages_or_lanes_that_are_not_requested() {
    let server = Redis::start(&Redis::DURABLE);
    let mut work = Vec::new();
    for backlog in [30, 300] {
        let database = Database::on(&server.url()).await;
        let (inbox, store, group) = (&database.inbox, database.inbox.store(), database.inbox.group());
        let names: Vec<String> = (0..3 * backlog).map(|number| number.to_string()).collect();
        let lanes = names
            .iter()
            .zip([Some("open"), Some("closed"), None].into_iter().cycle());
        let messages: Vec<_> = lanes
            .map(|(name, lane)| (&**name, lane.unwrap_or(name), None))
            .collect();
        park(inbox, &messages).await;
        let commands = async || -> u64 {
            let info: InfoDict = database.run(&cmd("INFO")).await;
            info.get("total_commands_processed").unwrap()
        };

        // The store must load its scripts again.
        database.run_words("SCRIPT FLUSH").await;
        let before = commands().await;
        let leases = take(inbox, "open").await;
        let moves: Vec<Update> = leases
            .iter()
            .map(|lease| Update::release(*lease).lane("closed"))
            .collect();
        assert_eq!(store.update_batch(group, &moves).await.unwrap(), [true; 10]);
        assert_eq!(take(inbox, "").await, []);
        assert_eq!(store.lanes(group, Some("open"), 5).await.unwrap().len(), 5);
        work.push(commands().await - before);
    }
    assert_eq!(work[0], work[1]);
}
