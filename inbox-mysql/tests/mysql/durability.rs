//! Without a binary log, the server shows a commit before it is on the disk.

use inbox_core::{Acquired, Claim, Inbox, InboxStore, Outcome, Pending};
use inbox_test_servers::Stop;

use crate::database::{Database, Server, Store, id, ids, pool, process};
use crate::messages::HOUR;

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
