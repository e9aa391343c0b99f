//! Pending messages: batches, ordering keys, and large backlogs.

use std::time::Duration;

use inbox_core::{Inbox, Lease, Message, Pending, PendingMessage, PendingState, Take, Transactions};

use crate::database::{Database, Store, id, pool, proxy};

const NOW: Duration = Duration::ZERO;
const HOUR: Duration = Duration::from_hours(1);

/// A message whose payload is its name.
fn message(name: &str, key: &str) -> PendingMessage {
    let group = "billing".try_into().unwrap();
    let mut pending = PendingMessage::new(group, Message::new(id(name), name), PendingState::Waiting);
    pending.ordering_key = Some(key.into());
    pending
}

async fn park(inbox: &Inbox<Store>, messages: &[(PendingMessage, Duration)]) {
    let messages: Vec<_> = messages.iter().map(|(message, delay)| (message, *delay)).collect();
    let mut tx = inbox.store().begin().await.unwrap();
    assert!(
        !inbox
            .store()
            .park_batch(&mut tx, &messages)
            .await
            .unwrap()
            .contains(&false)
    );
    inbox.store().commit(tx).await.unwrap();
}

/// Returns the names of the taken messages, and their leases.
async fn take(inbox: &Inbox<Store>, limit: u32, per_key: u32) -> (Vec<String>, Vec<Lease>) {
    let taken = inbox
        .store()
        .take_batch(inbox.group(), Take::new(limit, HOUR).per_key(per_key));
    let describe = |PendingMessage { message, .. }| {
        let Message {
            id,
            token,
            attempt,
            payload,
            ..
        } = message;
        (String::from_utf8(payload).unwrap(), Lease { id, token, attempt })
    };
    taken.await.unwrap().into_iter().map(describe).unzip()
}

async fn take_and_settle(inbox: &Inbox<Store>, limit: u32, per_key: u32) -> Vec<String> {
    let (names, leases) = take(inbox, limit, per_key).await;
    let mut tx = inbox.store().begin().await.unwrap();
    let settled = inbox.store().settle_batch(&mut tx, inbox.group(), &leases).await;
    assert!(!settled.unwrap().contains(&None));
    inbox.store().commit(tx).await.unwrap();
    names
}

#[tokio::test]
async fn messages_of_a_key_are_taken_up_to_the_first_that_is_locked_or_not_due() {
    let database = Database::new(2).await;
    let inbox = database.inbox().await;
    let delays = [("1", NOW), ("2", NOW), ("3", NOW), ("4", NOW), ("5", HOUR), ("6", NOW)];
    park(&inbox, &delays.map(|(name, delay)| (message(name, "a"), delay))).await;
    let mut other = database.pool.begin().await.unwrap();
    let lock = "SELECT FROM inbox_pending WHERE payload = '3' FOR UPDATE";
    sqlx::raw_sql(lock).execute(&mut *other).await.unwrap();
    assert_eq!(take_and_settle(&inbox, 10, 10).await, ["1", "2"]);
    other.rollback().await.unwrap();
    assert_eq!(take_and_settle(&inbox, 10, 10).await, ["3", "4"]);
    assert!(take_and_settle(&inbox, 10, 10).await.is_empty());
    assert!(inbox.discard(id("5")).await.unwrap());
    assert_eq!(take_and_settle(&inbox, 10, 10).await, ["6"]);
}

/// Programs of schema version 2 neither set nor clear the hint.
#[tokio::test]
async fn wrong_hints_neither_change_the_order_nor_strand_messages() {
    for is_behind in [false, true] {
        let database = Database::new(1).await;
        let inbox = database.inbox().await;
        // More blocked keys than one sweep visits.
        let mut messages: Vec<_> = (0..1_100)
            .map(|n| (message(&format!("m{n}"), &n.to_string()), HOUR))
            .collect();
        messages.extend(["1", "2", "3"].map(|name| (message(name, "last"), NOW)));
        park(&inbox, &messages).await;
        let spoil = format!(
            "UPDATE inbox_pending SET is_behind = {is_behind}, available_at = now() - position * interval '1 second' \
             WHERE ordering_key = 'last'"
        );
        database.run(&spoil).await;
        let mut order = Vec::new();
        for _ in 0..10 {
            order.extend(take_and_settle(&inbox, 10, 1).await);
        }
        assert_eq!(order, ["1", "2", "3"], "{is_behind}");
    }
}

#[tokio::test]
async fn long_keys_block_only_themselves() {
    let database = Database::new(1).await;
    let inbox = database.inbox().await;
    let incompressible: String = (0..300).map(|n| id(n.to_string()).to_string()).collect();
    let keys = ["a", "b", "c"].map(|end| format!("{incompressible}{end}"));
    let messages = [("1", 0), ("2", 0), ("3", 1)].map(|(name, key)| (message(name, &keys[key]), NOW));
    park(&inbox, &messages).await;
    assert_eq!(take(&inbox, 10, 1).await.0, ["1", "3"]);
    let mut tx = inbox.store().begin().await.unwrap();
    let blocked = inbox.store().blocked_keys(&mut tx, inbox.group(), &keys).await;
    assert_eq!(blocked.unwrap(), keys[..2]);
}

#[tokio::test]
async fn large_batches_are_parked_in_portions_and_in_order() {
    let database = Database::new(1).await;
    let inbox = database.inbox().await;
    let mut messages = ["1", "2", "3"].map(|name| (message(name, "a"), NOW));
    messages[1].0.message.payload = vec![b'2'; 17 << 20];
    park(&inbox, &messages).await;
    let payloads = take(&inbox, 10, 10).await.0;
    let taken: Vec<_> = payloads.iter().map(|payload| (&payload[..1], payload.len())).collect();
    assert_eq!(taken, [("1", 1), ("2", 17 << 20), ("3", 1)]);
}

#[tokio::test]
async fn settling_a_batch_takes_one_round_trip() {
    let database = Database::new(1).await;
    let inbox = database.inbox().await;
    let messages: Vec<_> = (0..100).map(|n| (message(&n.to_string(), "a"), NOW)).collect();
    park(&inbox, &messages).await;
    let (_, mut leases) = take(&inbox, 100, 100).await;
    leases[7].token -= 1;
    let (proxy, options) = proxy(&database);
    let store = Store::new(pool(options, 1).await);
    let mut tx = store.begin().await.unwrap();
    store.settle_batch(&mut tx, inbox.group(), &[]).await.unwrap(); // prepares the statement
    proxy.round_trips();
    let settled = store.settle_batch(&mut tx, inbox.group(), &leases).await.unwrap();
    assert_eq!(proxy.round_trips(), 2, "one to settle, and one for the guard");
    let expected: Vec<_> = (0..100).map(|n| (n != 7).then_some(PendingState::Running)).collect();
    assert_eq!(settled, expected);
}

/// Counts the rows that the server reads, which does not depend on the machine's load. `shape` returns the key and the
/// delay of each message.
async fn assert_backlog_is_not_read(shape: fn(u32) -> (u32, Duration)) {
    // The server's statistics are missing, or those of a table with a single dead letter of another group.
    let dead_letter = "INSERT INTO inbox_pending (event_id, consumer_group, state, attempts, token) \
                       VALUES (md5('')::uuid, 'shipping', 'dead', 1, 1); ANALYZE inbox_pending";
    tokio::join!(
        assert_few_rows_are_read("", shape),
        assert_few_rows_are_read(dead_letter, shape)
    );
}

async fn assert_few_rows_are_read(history: &str, shape: fn(u32) -> (u32, Duration)) {
    const ROWS_READ: &str = "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_user_tables \
                             WHERE relid = 'inbox_pending'::regclass";
    let database = Database::new(1).await;
    let inbox = database.inbox().await;
    database
        .run("ALTER TABLE inbox_pending SET (autovacuum_enabled = off)")
        .await;
    let work = async |name: &str| {
        park(&inbox, &[(message(name, "0"), NOW)]).await;
        let mut tx = inbox.store().begin().await.unwrap();
        let keys = ["0", "unknown"].map(String::from);
        assert_eq!(
            inbox.store().blocked_keys(&mut tx, inbox.group(), &keys).await.unwrap(),
            ["0"]
        );
        inbox.store().rollback(tx).await.unwrap();
        let (_, leases) = take(&inbox, 10, 10).await;
        inbox.store().renew_batch(inbox.group(), &leases, HOUR).await.unwrap();
        inbox.store().release_batch(inbox.group(), &leases).await.unwrap();
        take_and_settle(&inbox, 10, 10).await.len()
    };
    database.run(history).await;
    // The server keeps the plans of these rounds.
    for round in 0..8 {
        work(&format!("early {round}")).await;
    }
    let backlog = (0..10_000).map(|n| (message(&n.to_string(), &shape(n).0.to_string()), shape(n).1));
    for portion in backlog.collect::<Vec<_>>().chunks(500) {
        park(&inbox, portion).await;
    }
    for statistics in ["-- outdated", "ANALYZE inbox_pending"] {
        database.run(statistics).await;
        let before = database.statistic(ROWS_READ).await;
        assert_eq!(work(statistics).await, 10);
        let read = database.statistic(ROWS_READ).await - before;
        // Each of the two takes may sweep 1,000 keys.
        assert!((10..3_000).contains(&read), "{history} {statistics}: {read} rows");
    }
}

#[tokio::test]
async fn backlog_of_one_key_is_not_read() {
    assert_backlog_is_not_read(|_| (0, NOW)).await;
}

#[tokio::test]
async fn backlog_of_many_keys_is_not_read() {
    assert_backlog_is_not_read(|n| (n, NOW)).await;
}

#[tokio::test]
async fn backlog_of_blocked_keys_is_not_read() {
    assert_backlog_is_not_read(|n| match n {
        ..2_000 => (n, HOUR),
        2_000..9_900 => (n % 2_000, NOW),
        _ => (n, NOW),
    })
    .await;
}
