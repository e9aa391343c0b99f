//! Without a binary log, the server shows a commit before it is on the disk.

use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use inbox_core::{Acquired, Claim, ErrorKind, Inbox, InboxStore, Outcome, Pending, RetryPolicy};
use inbox_test_servers::Stop;
use inbox_test_support::Logs;

use crate::database::{Database, Server, Store, id, ids, pool, process};
use crate::messages::HOUR;

const NO_WAIT: &str = "code=mysql_durability_unconfirmed";

#[tokio::test]
async fn record_of_a_duplicate_survives_a_crash() {
    let mut server = Server::start_without_binary_log();
    let database = Database::on(&server.url(), 2).await;
    for (name, count) in ["process", "own transaction", "lease", "answer"].into_iter().zip(1..) {
        let inbox = database.inbox().await;
        // This leaves the commit as it is while its sync has not ended.
        let stop_syncs = "SET GLOBAL innodb_flush_log_at_timeout = 2700, GLOBAL innodb_flush_log_at_trx_commit = 0";
        database.run(stop_syncs).await;
        let _ = process(&inbox, name).await.unwrap();
        database.run("SET GLOBAL innodb_flush_log_at_trx_commit = 1").await;

        let key = inbox.key(id(name));
        match name {
            "process" => assert!(matches!(process(&inbox, name).await, Ok(Outcome::Duplicate(_)))),
            "lease" => assert!(matches!(
                inbox.store().acquire(&key, HOUR).await,
                Ok(Acquired::Duplicate(_))
            )),
            "answer" => assert_eq!(inbox.store().find_answer(&key).await.unwrap(), None),
            _ => {
                let mut tx = database.pool.begin().await.unwrap();
                assert!(inbox.is_duplicate(&mut tx, id(name)).await.unwrap());
                tx.rollback().await.unwrap();
            }
        }
        server.stop(Stop::Immediate);
        server.start_again();
        assert_eq!(database.counts().await, (count, count), "{name}");
    }
}

#[tokio::test]
async fn duplicate_needs_neither_free_gaps_nor_further_privileges() {
    let database = Database::without_binary_log(1).await;
    assert_eq!(
        database
            .number("SELECT CAST(@@innodb_flush_log_at_trx_commit AS SIGNED)")
            .await,
        1
    );
    let inbox = database.inbox().await;
    let _ = process(&inbox, "a").await.unwrap();
    let mut batch = ids("new", 20);
    batch.push(id("a").into());
    database
        .run("SET SESSION TRANSACTION ISOLATION LEVEL SERIALIZABLE")
        .await;
    let mut tx = database.pool.begin().await.unwrap();
    let claims = inbox.try_claim_batch(&mut tx, &batch).await.unwrap();
    assert!(matches!(claims[20], Ok(Claim::Duplicate(_))));
    tx.rollback().await.unwrap();

    let user = database.create_user(&["inbox_events"]).await;
    let pool = pool(database.options().username(&user), 1).await;
    let restricted = Inbox::new(Store::new(pool), "billing").unwrap();
    assert!(matches!(process(&restricted, "a").await, Ok(Outcome::Duplicate(_))));
}

#[tokio::test]
async fn duplicates_share_one_spare_connection_and_warn_once_without_any() {
    for (limit, warnings) in [(6, 0), (5, 1)] {
        let (logs, _collecting) = Logs::warnings();
        let database = Database::without_binary_log(1).await;
        let unlimited = database.inbox().await;
        let names: Vec<_> = (0..20).map(|number| format!("order {number}")).collect();
        for name in &names {
            let _ = process(&unlimited, name).await.unwrap();
        }
        let user = database.create_user(&["inbox_events", "inbox_pending"]).await;
        database
            .run(&format!("ALTER USER {user} WITH MAX_USER_CONNECTIONS {limit}"))
            .await;
        let pool = pool(database.options().username(&user), 5).await;
        // Otherwise, a spare connection could take the place of one of these.
        drop(try_join_all((0..5).map(|_| pool.acquire())).await.unwrap());
        let store = Store::builder(pool)
            .longest_wait(Duration::from_secs(20))
            .build()
            .unwrap();
        let inbox = Inbox::new(store, "billing").unwrap().with_retry(RetryPolicy::never());
        for outcome in join_all(names.iter().map(|name| process(&inbox, name))).await {
            assert!(matches!(outcome, Ok(Outcome::Duplicate(_))), "{limit}: {outcome:?}");
        }
        assert_eq!(logs.count(NO_WAIT), warnings, "{limit}");
    }
}

#[tokio::test]
async fn read_only_server_finds_answers_and_warns_once() {
    let (logs, _collecting) = Logs::warnings();
    let server = Server::start_without_binary_log();
    let database = Database::on(&server.url(), 1).await;
    let inbox = database.inbox().await;
    let _ = process(&inbox, "a").await.unwrap();
    let user = database.create_user(&["inbox_events", "inbox_pending"]).await;
    database.run("SET GLOBAL read_only = ON").await;
    let store = Store::new(pool(database.options().username(&user), 5).await);
    let key = inbox.key(id("a"));
    for answer in join_all((0..20).map(|_| store.find_answer(&key))).await {
        assert_eq!(answer.unwrap(), None);
    }
    assert_eq!(logs.count(NO_WAIT), 1);
}

#[tokio::test]
async fn timeout_does_not_end_the_wait_for_the_disk() {
    let database = Database::without_binary_log(2).await;
    let inbox = database
        .inbox_with(|builder| builder.longest_wait(Duration::from_secs(1)))
        .await;
    let _ = process(&inbox, "a").await.unwrap();
    let administrator = database.observer().await;
    administrator.run("LOCK TABLES inbox_pending READ").await;
    let error = inbox.store().find_answer(&inbox.key(id("a"))).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
}
