//! Enqueuing in the transactions of the other drivers, its cost, and consumers that take the same key at the same time.

use std::time::Duration;

use inbox_core::{EnqueueIn, Enqueued, Inbox, NewMessage};
use inbox_test_support::{OneMessage, eventually};

use crate::database::{Database, Store, id, pool, proxy};

async fn enqueue<T: Send>(inbox: &Inbox<Store>, tx: &mut T, name: &str)
where
    Store: EnqueueIn<T>,
{
    for expected in [Enqueued::New, Enqueued::Duplicate] {
        let message = NewMessage::new(name, "").unwrap().ordering_key("customer");
        assert_eq!(inbox.enqueue(tx, message).await.unwrap(), expected);
    }
}

/// These connections do not have the inbox's schema in their `search_path`.
#[cfg(all(feature = "tokio-postgres", feature = "sea-orm", feature = "diesel-async"))]
#[tokio::test]
async fn messages_join_the_transactions_of_all_drivers() {
    use diesel_async::{AsyncConnection, AsyncPgConnection};
    use sea_orm::TransactionTrait;

    use crate::support::driver::{Driver, SeaOrm, TokioPostgres};

    let (inbox, url) = (Database::new(1).await.inbox().await, inbox_test_servers::postgres_url());
    let mut client = TokioPostgres::connect(&url, &[], 1).await.unwrap().get().await.unwrap();
    enqueue(&inbox, &mut client.transaction().await.unwrap(), "a").await;
    let plain: &mut inbox_postgres::tokio_postgres::Client = &mut client;
    let mut tx = plain.transaction().await.unwrap();
    enqueue(&inbox, &mut tx, "a").await;
    tx.commit().await.unwrap();

    let mut tx = SeaOrm::connect(&url, &[], 1).await.unwrap().begin().await.unwrap();
    enqueue(&inbox, &mut tx, "b").await;
    tx.commit().await.unwrap();

    let mut conn = AsyncPgConnection::establish(&url).await.unwrap();
    inbox
        .enqueue(&mut conn, NewMessage::new("outside", "").unwrap())
        .await
        .unwrap_err();
    let transaction = conn.transaction(async |conn| {
        enqueue(&inbox, conn, "c").await;
        Ok::<_, diesel::result::Error>(())
    });
    transaction.await.unwrap();
    assert_eq!(inbox.count_pending().await.unwrap().waiting, 3);
}

/// A trigger holds up the lease of the second message until the first one is committed and taken.
#[tokio::test]
async fn consumer_gives_way_to_a_lease_that_it_could_not_see() {
    let database = Database::new(4).await;
    let inbox = database
        .inbox_with(|builder| builder.longest_wait(Duration::from_mins(5)))
        .await;
    let trigger = "CREATE FUNCTION hold() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN LOCK effects; RETURN NEW; END';
        CREATE TRIGGER hold AFTER UPDATE OF state ON inbox_pending FOR EACH ROW WHEN (NEW.message_id = 'second')
        EXECUTE FUNCTION hold()";
    database.run(trigger).await;
    let (mut slow, mut fast) = (
        database.pool.begin().await.unwrap(),
        database.pool.begin().await.unwrap(),
    );
    enqueue(&inbox, &mut slow, "first").await;
    enqueue(&inbox, &mut fast, "second").await;
    fast.commit().await.unwrap();

    let gate = database.pool.begin_with("BEGIN; LOCK effects").await.unwrap();
    let take = || inbox.store().take(inbox.group(), 10, Duration::from_hours(1));
    let (held_up, ()) = tokio::join!(take(), async {
        let waits = "SELECT count(*) FROM pg_locks WHERE relation = 'effects'::regclass AND NOT granted";
        eventually("the lease is held up", async || database.number(waits).await == 1).await;
        slow.commit().await.unwrap();
        assert_eq!(take().await.unwrap()[0].message.id, id("first"));
        gate.rollback().await.unwrap();
    });
    assert_eq!(held_up.unwrap(), []);
    let counts = inbox.count_pending().await.unwrap();
    assert_eq!((counts.running, counts.waiting), (1, 1));
}

/// A snapshot keeps the deleted messages of the key in the table and its indexes.
#[tokio::test]
async fn enqueue_does_not_read_what_an_old_snapshot_keeps() {
    const READ: &str = "SELECT seq_tup_read + (SELECT sum(idx_tup_read)::bigint FROM pg_stat_user_indexes i \
                        WHERE i.relid = t.relid) FROM pg_stat_user_tables t WHERE relid = 'inbox_pending'::regclass";
    let database = Database::new(1).await;
    let (inbox, report) = (database.inbox().await, database.observer().await);
    let message = |n: u32| NewMessage::new(n.to_string(), "").unwrap().ordering_key("customer");
    let _snapshot = report
        .pool
        .begin_with("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
        .await
        .unwrap();
    let mut tx = database.pool.begin().await.unwrap();
    inbox
        .enqueue_batch(&mut tx, (0..2_000).map(message).collect::<Vec<_>>())
        .await
        .unwrap();
    tx.commit().await.unwrap();
    database
        .run("DELETE FROM inbox_pending WHERE message_id <> '1999'")
        .await;

    let before = database.statistic(READ).await;
    for n in 2_000..2_010 {
        let mut tx = database.pool.begin().await.unwrap();
        inbox.enqueue(&mut tx, message(n)).await.unwrap();
        tx.commit().await.unwrap();
    }
    let read = database.statistic(READ).await - before;
    assert!(read <= 10, "{read} rows and index entries");
}

#[tokio::test]
async fn batch_takes_one_round_trip() {
    let database = Database::new(1).await;
    let inbox = database.inbox().await;
    let (proxy, options) = proxy(&database);
    let mut tx = pool(options, 1).await.begin().await.unwrap();
    // The first batch prepares the statements.
    for batch in 0..2 {
        let messages: Vec<_> = (0..50)
            .map(|n| NewMessage::new(format!("{batch} {n}"), "").unwrap())
            .collect();
        proxy.round_trips();
        assert_eq!(
            inbox.enqueue_batch(&mut tx, messages).await.unwrap(),
            [Enqueued::New; 50]
        );
    }
    assert_eq!(proxy.round_trips(), 1);
}
