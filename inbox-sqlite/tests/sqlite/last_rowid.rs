//! No call may change `last_insert_rowid()`, which the application uses to get the id of its own row.

use std::time::Duration;

use inbox_consumer::Outbox;
use inbox_core::{Message, NewMessage, Pending, PendingMessage, PendingState, Take, Timer, Transactions, Upkeep};
use inbox_sqlite::SqliteTable;
use inbox_sqlite::rusqlite::Connection;
use inbox_test_support::OneMessage;

use crate::{Database, id};

/// The first two ids are also positions of pending messages: one that is first in its key's queue, and one that is not.
const ROWIDS: [i64; 5] = [1, 2, 1_000, -7, i64::MAX];

fn message(name: impl AsRef<str>) -> NewMessage {
    NewMessage::new(name, "").unwrap().subject("orders").ordering_key("key")
}

fn timer(name: &str) -> Timer {
    Timer::new(name, "").unwrap().id(name)
}

fn insert(tx: &Connection, rowid: i64) {
    tx.execute("INSERT INTO effects (rowid, name) VALUES (?1, '')", [rowid])
        .unwrap();
}

#[tokio::test]
async fn calls_in_the_stores_transaction_preserve_the_last_rowid() {
    let database = Database::new();
    let inbox = database.inbox().await;
    let (store, outbox) = (inbox.store(), Outbox::new(&inbox).unwrap());
    for rowid in ROWIDS {
        let name = |name| format!("{name} {rowid}");
        let tx = &mut store.begin().await.unwrap();
        insert(tx, rowid);
        outbox.send(tx, message(name("sent"))).await.unwrap();
        assert_eq!(tx.last_insert_rowid(), rowid, "send");
        outbox.send_batch(tx, ["a", "b"].map(name).map(message)).await.unwrap();
        inbox.enqueue(tx, message(name("a"))).await.unwrap();
        inbox
            .enqueue_batch(tx, ["a", "b"].map(name).map(message))
            .await
            .unwrap();
        inbox.cancel(tx, id(&name("a"))).await.unwrap();
        assert_eq!(tx.last_insert_rowid(), rowid, "enqueue");
        inbox.set_timer(tx, timer(&name("timer"))).await.unwrap();
        inbox.cancel_timer(tx, &name("timer")).await.unwrap();
        inbox.request_run(tx, Timer::new("job", "").unwrap()).await.unwrap();
        assert_eq!(tx.last_insert_rowid(), rowid, "timers");
        let claimed = id(&name("claimed"));
        assert!(!inbox.is_duplicate(tx, claimed).await.unwrap());
        inbox
            .try_claim_batch(tx, &[claimed.into(), id("c").into()])
            .await
            .unwrap();
        inbox.write_answer(tx, claimed, b"answer").await.unwrap();
        let parked = PendingMessage::new(inbox.group().clone(), Message::new(claimed, ""), PendingState::Waiting);
        assert!(store.park(tx, &parked, Duration::ZERO).await.unwrap());
        assert_eq!(tx.last_insert_rowid(), rowid, "claims");
    }
}

#[tokio::test]
async fn calls_in_the_callers_transaction_preserve_the_last_rowid_and_the_queue() {
    let database = Database::new();
    let (inbox, mut connection, table) = (database.inbox().await, database.connect(), SqliteTable::default());
    let (group, timers) = (inbox.group(), &"timers".try_into().unwrap());
    let mut expected = Vec::new();
    for rowid in ROWIDS {
        let name = |name| format!("{name} {rowid}");
        let tx = connection.transaction().unwrap();
        insert(&tx, rowid);
        table.enqueue_in(&tx, group, message(name("a"))).unwrap();
        table
            .enqueue_batch_in(&tx, group, ["a", "b", "c"].map(name).map(message))
            .unwrap();
        table.cancel_in(&tx, group, id(&name("c"))).unwrap();
        assert_eq!(tx.last_insert_rowid(), rowid, "enqueue");
        table.set_timer_in(&tx, timers, timer(&name("timer"))).unwrap();
        table.cancel_timer_in(&tx, timers, &name("timer")).unwrap();
        table
            .request_run_in(&tx, timers, Timer::new("job", "").unwrap())
            .unwrap();
        assert_eq!(tx.last_insert_rowid(), rowid, "timers");
        assert!(table.try_claim_in(&tx, group, id(&name("claimed"))).unwrap().is_new());
        assert_eq!(tx.last_insert_rowid(), rowid, "claim");
        tx.commit().unwrap();
        expected.extend(["a", "b"].map(name));
    }
    let health = inbox.store().check().await.unwrap();
    assert!(health.findings().is_empty(), "{health}");
    let take = Take::new(99, Duration::from_secs(3600)).per_key(99);
    let taken = inbox.store().take_batch(group, &take).await.unwrap().messages;
    assert!(taken.iter().map(|taken| &taken.message.original_id).eq(&expected));
}

#[tokio::test]
async fn application_can_enqueue_while_it_iterates_over_rows() {
    let database = Database::new();
    let (inbox, connection, table) = (database.inbox().await, database.connect(), SqliteTable::default());
    let tx = connection.unchecked_transaction().unwrap();
    let mut insert = tx
        .prepare("INSERT INTO effects VALUES ('a'), ('b') RETURNING name")
        .unwrap();
    for name in insert.query_map([], |row| row.get::<_, String>(0)).unwrap() {
        table.enqueue_in(&tx, inbox.group(), message(name.unwrap())).unwrap();
    }
    assert_eq!(tx.last_insert_rowid(), 2);
}
