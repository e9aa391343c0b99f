//! Pending messages: batches, ordering keys, and large backlogs.

use std::time::Duration;

use inbox_core::{Inbox, Lease, Message, NewMessage, Pending, PendingMessage, PendingState, Take, Transactions};
use inbox_test_support::{OneMessage, eventually};

use crate::database::{Database, Store, id, pool, proxy};

const NOW: Duration = Duration::ZERO;
const HOUR: Duration = Duration::from_hours(1);

const ROWS_READ: &str =
    "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_user_tables WHERE relid = 'inbox_pending'::regclass";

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
    let take = Take::new(limit, HOUR).per_key(per_key);
    let taken = inbox.store().take_batch(inbox.group(), &take).await.unwrap();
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
    taken.messages.into_iter().map(describe).unzip()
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
    // The key could not be handed over from 2 to 3.
    assert!(take_and_settle(&inbox, 10, 10).await.is_empty());
    other.rollback().await.unwrap();
    database.run("UPDATE inbox_pending SET is_behind = false").await;
    let mut other = database.pool.begin().await.unwrap();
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
        let order = std::sync::Mutex::new(Vec::new());
        eventually("the messages are taken", async || {
            let taken = take_and_settle(&inbox, 10, 1).await;
            let mut order = order.lock().unwrap();
            order.extend(taken);
            order.len() == 3
        })
        .await;
        assert_eq!(order.into_inner().unwrap(), ["1", "2", "3"], "{is_behind}");
    }
}

/// Counts the first messages of keys that have the hint, so that only a sweep would find them.
const STRANDED: &str = "\
SELECT count(*) FROM (SELECT DISTINCT ON (ordering_key) is_behind FROM inbox_pending WHERE state IN ('waiting', 'running')
                      ORDER BY ordering_key, position) AS firsts WHERE is_behind";

#[tokio::test]
async fn parallel_takes_and_discards_leave_nothing_to_the_sweep() {
    let database = Database::new(6).await;
    let inbox = database.inbox().await;
    // These keys keep the sweep away from the others.
    let delayed = "INSERT INTO inbox_pending (event_id, consumer_group, state, attempts, token, available_at, ordering_key) \
                   SELECT md5(n::text)::uuid, 'billing', 'waiting', 0, 0, now() + interval '1 day', 'delayed ' || n \
                   FROM generate_series(1, 5000) AS n";
    database.run(delayed).await;
    let name = |n: u32| format!("m{n}");
    let messages: Vec<_> = (0..600)
        .map(|n| (message(&name(n), &format!("key {}", n % 12)), NOW))
        .collect();
    park(&inbox, &messages).await;
    database
        .run("UPDATE inbox_pending SET is_behind = false WHERE is_behind")
        .await;
    let stranded = STRANDED.replace("ORDER BY", "AND ordering_key LIKE 'key%' ORDER BY");
    let work = async |limit, per_key| {
        while !take_and_settle(&inbox, limit, per_key).await.is_empty() {
            assert_eq!(database.number(&stranded).await, 0);
        }
    };
    let discard = async {
        for n in (0..600).step_by(7) {
            inbox.discard(id(name(n))).await.unwrap();
        }
    };
    tokio::join!(work(5, 1), work(8, 3), work(20, 2), discard);
    work(100, 100).await;
    let left = "SELECT count(*) FROM inbox_pending WHERE ordering_key LIKE 'key%' AND state <> 'discarded'";
    assert_eq!(database.number(left).await, 0);
}

/// Each enqueue sees a backlog, which is gone when it commits.
#[tokio::test]
async fn message_that_commits_after_its_backlog_is_due_at_once() {
    let database = Database::new(2).await;
    let inbox = database.inbox().await;
    for level in ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"] {
        let name = |n: u32| format!("{level} {n}");
        let new = |n| NewMessage::new(name(n), name(n)).unwrap().ordering_key("a");
        let mut early = database.pool.begin().await.unwrap();
        inbox.enqueue_batch(&mut early, [1, 2].map(new)).await.unwrap();
        early.commit().await.unwrap();
        let begin = sqlx::AssertSqlSafe(format!("BEGIN ISOLATION LEVEL {level}"));
        let mut late = database.pool.begin_with(begin).await.unwrap();
        inbox.enqueue(&mut late, new(3)).await.unwrap();
        inbox.enqueue_batch(&mut late, [2, 4, 5].map(new)).await.unwrap();
        assert_eq!(take_and_settle(&inbox, 10, 10).await, [1, 2].map(name));
        late.commit().await.unwrap();
        for n in 3..=5 {
            assert_eq!(database.number(STRANDED).await, 0);
            assert_eq!(take_and_settle(&inbox, 10, 1).await, [name(n)]);
        }
    }
}

/// Messages that are enqueued one by one have no hints.
#[tokio::test]
async fn take_looks_past_a_long_queue_and_then_no_longer_reads_it() {
    let database = Database::new(1).await;
    let inbox = database.inbox().await;
    let delay = |n| if n == 0 { HOUR } else { NOW };
    let backlog: Vec<_> = (0..5_000).map(|n| (message(&n.to_string(), "a"), delay(n))).collect();
    park(&inbox, &backlog).await;
    database.run("UPDATE inbox_pending SET is_behind = false").await;
    park(&inbox, &[(message("other", "b"), NOW)]).await;
    assert_eq!(take_and_settle(&inbox, 10, 10).await, ["other"]);
    let before = database.statistic(ROWS_READ).await;
    assert!(take_and_settle(&inbox, 10, 10).await.is_empty());
    let read = database.statistic(ROWS_READ).await - before;
    assert!(read < 100, "{read} rows");
    assert!(inbox.discard(id("0")).await.unwrap());
    assert_eq!(take_and_settle(&inbox, 2, 2).await, ["1", "2"]);
}

#[tokio::test]
async fn idle_store_notices_each_kind_of_due_message() {
    let database = Database::new(1).await;
    let inbox = database.inbox().await;
    let changes = [
        "state = 'waiting'",
        "state = 'running'",
        "is_behind = true",
        "is_behind = true, ordering_key = ''",
    ];
    for change in changes {
        for _ in 0..3 {
            assert!(take_and_settle(&inbox, 10, 1).await.is_empty());
        }
        park(&inbox, &[(message(change, "a"), NOW)]).await;
        database.run(&format!("UPDATE inbox_pending SET {change}")).await;
        eventually(change, async || take_and_settle(&inbox, 10, 1).await == [change]).await;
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
    store
        .settle_batch(&mut tx, inbox.group(), &[leases[7]; 2])
        .await
        .unwrap(); // prepares the statement
    proxy.round_trips();
    let settled = store.settle_batch(&mut tx, inbox.group(), &leases).await.unwrap();
    assert_eq!(proxy.round_trips(), 1);
    let expected: Vec<_> = (0..100).map(|n| (n != 7).then_some(PendingState::Running)).collect();
    assert_eq!(settled, expected);
}

/// Counts the rows that the server reads, which does not depend on the machine's load. `shape` returns the key and the
/// delay of each message.
async fn assert_backlog_is_not_read(shape: fn(u32) -> (u32, Duration)) {
    // The server's statistics are missing, or those of a table with a single dead letter of another group, or after that.
    let dead_letter = "INSERT INTO inbox_pending (event_id, consumer_group, state, attempts, token) \
                       VALUES (md5('')::uuid, 'shipping', 'dead', 1, 1); ANALYZE inbox_pending";
    let emptied = format!("{dead_letter}; DELETE FROM inbox_pending; ANALYZE inbox_pending");
    tokio::join!(
        assert_few_rows_are_read(&emptied, shape),
        assert_few_rows_are_read("", shape),
        assert_few_rows_are_read(dead_letter, shape)
    );
}

async fn assert_few_rows_are_read(history: &str, shape: fn(u32) -> (u32, Duration)) {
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
    // A take passes over each message once.
    work("first with the backlog").await;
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
