//! Runs the scripts of schema version 3 on migrated data, as a process does that has kept running.

use std::time::Duration;

use inbox_core::{AfterUpdate, Lease, MessageId, Pending, PendingState, Transactions, Update, Upkeep};
use inbox_redis::redis::{ToRedisArgs, Value, cmd};
use inbox_test_support::OneMessage;

use crate::lanes::{from_lane, park};
use crate::{Database, id};

const MINUTE: Duration = Duration::from_secs(60);

macro_rules! script {
    ($($name:literal),+) => {
        concat!(
            include_str!("../fixtures/dff5c02e/common.lua"),
            $(include_str!(concat!("../fixtures/dff5c02e/", $name, ".lua"))),+
        )
    };
}

/// Returns the script's reply, or its error code.
async fn run_old(database: &Database, script: &str, arguments: impl ToRedisArgs) -> Result<Value, String> {
    let mut eval = cmd("EVAL");
    eval.arg((script, 0, &database.prefix, "group", 3_600_000, arguments));
    let reply = eval.query_async(&mut database.connection.clone()).await;
    reply.map_err(|error| error.code().unwrap().into())
}

/// Dequeues with a lease that expires at once, and returns the number of messages.
async fn old_take(database: &Database) -> Result<usize, String> {
    let taken = run_old(database, script!("take"), (10, 1, 0, 1_000, 0)).await?;
    Ok(taken.as_sequence().unwrap().len())
}

/// Deletes a message, as a commit does that has processed or canceled it.
async fn old_delete(database: &Database, name: &str) {
    let deleted = run_old(database, script!("settle"), (id(name).to_string(), "")).await;
    assert_eq!(deleted, Ok(Value::Okay));
}

/// Retries or discards a message, and returns whether it was in the state `from`.
async fn old_change(database: &Database, name: &str, from: &str, to: &str) -> bool {
    let changed = run_old(
        database,
        script!("wake", "change"),
        (to, id(name).to_string(), from, ""),
    )
    .await;
    changed.unwrap() == Value::Array(vec![Value::Int(1)])
}

async fn take(database: &Database, lane: &str) -> Vec<Lease> {
    let inbox = &database.inbox;
    let taken = inbox.store().take_batch(inbox.group(), &from_lane(lane)).await.unwrap();
    taken.messages.iter().map(|taken| taken.message.lease()).collect()
}

/// Finishes all due messages, and returns them in order. Nothing may remain.
async fn drain(database: &Database) -> Vec<MessageId> {
    let (store, group) = (database.inbox.store(), database.inbox.group());
    let mut finished = Vec::new();
    for lane in ["", "high", ""] {
        let leases = take(database, lane).await;
        assert_eq!(take(database, lane).await, []);
        store.finish_batch(group, &leases).await.unwrap();
        finished.extend(leases.iter().map(|lease| lease.id));
    }
    let counts = database.inbox.count_pending().await.unwrap();
    assert_eq!([counts.waiting, counts.running, counts.dead], [0; 3]);
    assert_eq!(store.lanes(group, None, 9).await.unwrap(), [""; 0]);
    finished
}

#[tokio::test]
async fn dequeue_fails_while_the_group_may_have_lanes_or_notes() {
    let database = Database::new().await;
    let (inbox, store, group) = (&database.inbox, database.inbox.store(), database.inbox.group());
    for (name, lane, notes) in [("a", "high", ""), ("b", "", "{}")] {
        park(inbox, &[(name, "", None)]).await;
        assert_eq!(old_take(&database).await, Ok(1));
        let lease = store.take(group, 1, MINUTE).await.unwrap()[0].message.lease();
        let update = Update::release(lease).lane(lane).notes(notes);
        assert!(store.update_one(group, update).await.unwrap());

        let before = inbox.find_pending(id(name)).await.unwrap();
        assert_eq!(old_take(&database).await, Err("WRONGTYPE".into()));
        assert_eq!(inbox.find_pending(id(name)).await.unwrap(), before);
        assert_eq!(inbox.count_pending().await.unwrap().running, 0);
        assert!(store.discard(&inbox.key(id(name))).await.unwrap());
        assert!(store.forget(&inbox.key(id(name))).await.unwrap());
    }
}

#[tokio::test]
async fn commit_hands_its_ordering_key_to_a_message_in_a_lane() {
    let database = Database::new().await;
    park(&database.inbox, &[("a", "", Some("key"))]).await;
    assert_eq!(old_take(&database).await, Ok(1));
    park(&database.inbox, &[("b", "high", Some("key"))]).await;
    old_delete(&database, "a").await;
    assert_eq!(drain(&database).await, [id("b")]);
}

#[tokio::test]
async fn enqueue_waits_behind_a_message_in_a_lane() {
    let database = Database::new().await;
    park(&database.inbox, &[("a", "high", Some("key"))]).await;
    let fields = ("ordering_key", "key", "payload", "", "token", 0);
    let messages = ["b", "c"].map(|name| (id(name).to_string(), "waiting", 0, 3, fields));
    let parked = run_old(&database, script!("wake", "park"), &messages).await;
    assert_eq!(parked, Ok(Value::Okay));
    assert_eq!(drain(&database).await, ["a", "b", "c"].map(id));
}

#[tokio::test]
async fn retry_of_a_dead_letter_with_a_lane_runs_once_and_before_its_successor() {
    let database = Database::new().await;
    let inbox = &database.inbox;
    park(inbox, &[("a", "high", Some("key"))]).await;
    let dead = Update::new(take(&database, "high").await[0], AfterUpdate::Dead);
    assert!(inbox.store().update_one(inbox.group(), dead).await.unwrap());
    park(inbox, &[("b", "high", Some("key"))]).await;

    assert!(old_change(&database, "a", "dead", "waiting").await);
    let waiting = inbox.list_pending(PendingState::Waiting, None, 9).await.unwrap();
    assert_eq!(waiting.len(), 2);
    assert_eq!(take(&database, "high").await, []);
    assert_eq!(drain(&database).await, ["a", "b"].map(id));
}

#[tokio::test]
async fn discard_leaves_a_message_in_a_lane_alone() {
    let database = Database::new().await;
    park(&database.inbox, &[("a", "high", None)]).await;
    // The old version reads a state that it does not know as `dead`.
    for state in ["waiting", "dead"] {
        assert!(!old_change(&database, "a", state, "discarded").await);
    }
    assert_eq!(drain(&database).await, [id("a")]);
}

#[tokio::test]
async fn cancellation_of_a_message_in_a_lane_leaves_nothing_behind() {
    let database = Database::new().await;
    park(
        &database.inbox,
        &[("a", "low", Some("key")), ("b", "high", Some("key"))],
    )
    .await;
    let found = run_old(&database, script!("find_to_replace"), id("a").to_string()).await;
    assert!(found.is_ok(), "{found:?}");
    old_delete(&database, "a").await;
    let lanes = database.inbox.store().lanes(database.inbox.group(), None, 1).await;
    assert_eq!(lanes.unwrap(), ["high"]);
    assert_eq!(drain(&database).await, [id("b")]);
}
