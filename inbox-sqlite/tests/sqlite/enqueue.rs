//! Enqueuing in the application's own transactions.

use std::pin::pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use inbox_consumer::Outbox;
use inbox_core::{Cancellation, Enqueued, ErrorKind, InboxStore, NewMessage, Pending, Resolution, Take, Transactions};
use inbox_sqlite::SqliteTable;
use inbox_sqlite::rusqlite::limits::Limit;
use inbox_test_support::OneMessage;

use crate::{Database, id};

#[tokio::test]
async fn message_joins_the_callers_transaction_unless_it_is_too_large() {
    let database = Database::new();
    let (inbox, table, mut connection) = (database.inbox().await, SqliteTable::default(), database.connect());
    let _ = connection.set_limit(Limit::SQLITE_LIMIT_LENGTH, 100_000);
    for commits in [false, true] {
        let tx = connection.transaction().unwrap();
        let enqueue = |size| table.enqueue_in(&tx, inbox.group(), NewMessage::new("a", vec![0; size]).unwrap());
        assert_eq!(enqueue(200_000).unwrap_err().kind(), ErrorKind::InvalidInput);
        assert_eq!(enqueue(1).unwrap(), Enqueued::New);
        assert_eq!(enqueue(1).unwrap(), Enqueued::Duplicate);
        assert_eq!(enqueue(2).unwrap_err().kind(), ErrorKind::PayloadMismatch);
        if commits { tx.commit() } else { tx.rollback() }.unwrap();
        assert_eq!(inbox.count_pending().await.unwrap().waiting, u64::from(commits));
    }
}

#[tokio::test]
async fn batch_in_the_callers_transaction_keeps_its_order() {
    let database = Database::new();
    let (inbox, mut connection) = (database.inbox().await, database.connect());
    let messages = ["c", "a", "c", "b"].map(|name| NewMessage::new(name, name).unwrap().ordering_key("key"));
    let tx = connection.transaction().unwrap();
    let answers = SqliteTable::default().enqueue_batch_in(&tx, inbox.group(), messages);
    assert_eq!(
        answers.unwrap(),
        [Enqueued::New, Enqueued::New, Enqueued::Duplicate, Enqueued::New]
    );
    tx.commit().unwrap();
    let take = Take::new(9, Duration::from_secs(3600)).per_key(9);
    let taken = inbox.store().take_batch(inbox.group(), &take).await.unwrap().messages;
    assert!(taken.iter().map(|taken| &taken.message.original_id).eq(["c", "a", "b"]));

    // A deferred transaction finds a duplicate without the write lock, which the message's handler has.
    let mut handler = inbox.store().begin().await.unwrap();
    let settled = inbox
        .store()
        .settle(&mut handler, &taken[0].key(), taken[0].message.token)
        .await;
    assert!(settled.unwrap().is_some());
    let (tx, again) = (
        connection.transaction().unwrap(),
        NewMessage::new("c", "c").unwrap().ordering_key("key"),
    );
    assert_eq!(
        SqliteTable::default().enqueue_in(&tx, inbox.group(), again).unwrap(),
        Enqueued::Duplicate
    );
}

/// The driver is synchronous.
#[tokio::test]
async fn enqueue_has_no_await_at_which_it_could_be_cancelled() {
    let database = Database::new();
    let inbox = database.inbox().await;
    let outbox = Outbox::new(&inbox).unwrap();
    let message = |name| NewMessage::new(name, "").unwrap().subject("orders");
    let mut tx = inbox.store().begin().await.unwrap();
    let all = async {
        outbox.send(&mut tx, message("a")).await?;
        outbox.inbox().enqueue(&mut tx, message("b")).await?;
        outbox.inbox().enqueue_batch(&mut tx, ["c", "d"].map(message)).await
    };
    let polled = pin!(all).poll(&mut Context::from_waker(Waker::noop()));
    assert!(matches!(polled, Poll::Ready(Ok(_))), "{polled:?}");
    inbox.store().commit(tx).await.unwrap();
    assert_eq!(outbox.inbox().count_pending().await.unwrap().waiting, 4);
}

#[tokio::test]
async fn timers_and_cancels_follow_the_callers_transaction() {
    use inbox_core::Cancellation::Cancelled;

    let database = Database::new();
    let (inbox, mut connection, table) = (database.inbox().await, database.connect(), SqliteTable::default());
    let (group, delayed) = (inbox.group(), NewMessage::new("delayed", "").unwrap());
    let (id, tx) = (delayed.message.id, connection.transaction().unwrap());
    table
        .set_timer_in(&tx, group, inbox_core::Timer::new("a", "").unwrap().id("a"))
        .unwrap();
    table.enqueue_in(&tx, group, delayed).unwrap();
    tx.commit().unwrap();
    for commits in [false, true] {
        let tx = connection.transaction().unwrap();
        assert_eq!(table.cancel_timer_in(&tx, group, "a").unwrap(), Cancelled);
        assert_eq!(table.cancel_in(&tx, group, id).unwrap(), Cancelled);
        if commits { tx.commit() } else { tx.rollback() }.unwrap();
        assert_eq!(inbox.find_timer("a").await.unwrap().is_none(), commits);
        assert_eq!(inbox.find_pending(id).await.unwrap().is_none(), commits);
    }
}

#[tokio::test]
async fn cancellation_writes_its_outcome_only_if_the_column_exists() {
    let database = Database::new();
    let (inbox, mut connection) = (database.inbox().await, database.connect());
    let (table, group) = (SqliteTable::default(), inbox.group());
    let mut cancel = |name| {
        let tx = connection.transaction().unwrap();
        let _ = table
            .enqueue_in(&tx, group, NewMessage::new(name, "").unwrap())
            .unwrap();
        assert_eq!(table.cancel_in(&tx, group, id(name)).unwrap(), Cancellation::Cancelled);
        tx.commit().unwrap();
    };
    cancel("a");
    let outcome = inbox.store().find_answer(&inbox.key(id("a"))).await.unwrap();
    assert_eq!(outcome, Some(Resolution::Canceled.to_bytes()));

    let drop_column = "ALTER TABLE inbox_events DROP COLUMN answer";
    database.connect().execute_batch(drop_column).unwrap();
    cancel("b");
    assert!(inbox.find_pending(id("b")).await.unwrap().is_none());
}
