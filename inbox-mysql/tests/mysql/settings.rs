//! Unusual settings and modes of the server.

use std::time::Duration;

use inbox_core::{Acquired, ErrorKind, Inbox, InboxStore, Outcome, Pending, RetryPolicy, Transactions, Upkeep};
use inbox_mysql::MySqlInbox;
use inbox_test_support::OneMessage;

use crate::database::{Database, PoolOptions, Server, assert_nothing_to_fix, id, process};
use crate::messages::{HOUR, park, take, waiting};
use crate::migration::VERSION_2;

/// Connects for each transaction, so that the server's global settings apply.
fn without_idle_connections(database: &Database, user: &str) -> Inbox<MySqlInbox> {
    let pool = PoolOptions::new().after_release(|_, _| Box::pin(async { Ok(false) }));
    let store = MySqlInbox::new(pool.connect_lazy_with(database.options().username(user)));
    Inbox::new(store, "billing").unwrap().with_retry(RetryPolicy::never())
}

#[tokio::test]
async fn server_in_maintenance_is_unavailable() {
    let server = Server::start();
    let database = Database::on(&server.url(), 1).await;
    database.inbox().await;
    database
        .run("CREATE USER shop; GRANT SELECT, INSERT, UPDATE, DELETE ON * TO shop")
        .await;
    let inbox = without_idle_connections(&database, "shop");
    let modes: &[&str] = if database.is_mariadb().await {
        &["SET GLOBAL read_only", "SET GLOBAL tx_read_only"]
    } else {
        &[
            "SET GLOBAL read_only",
            "SET GLOBAL transaction_read_only",
            "SET GLOBAL offline_mode",
            "ALTER DATABASE READ ONLY",
        ]
    };
    for mode in modes {
        database.run(&format!("{mode} = 1")).await;
        for error in [
            process(&inbox, mode).await.unwrap_err(),
            inbox.store().ready().await.unwrap_err(),
        ] {
            assert_eq!(error.kind(), ErrorKind::Unavailable, "{mode}: {error}");
        }
        database.run(&format!("{mode} = 0")).await;
        assert_eq!(process(&inbox, mode).await.unwrap(), Outcome::Processed(()));
    }
}

#[tokio::test]
async fn binary_log_of_statements_is_named_and_the_others_work() {
    let server = Server::start_with("binlog_format = STATEMENT");
    let database = Database::on(&server.url(), 1).await;
    let inbox = without_idle_connections(&database, "root");
    for error in [
        inbox.setup().await.unwrap_err(),
        process(&inbox, "a").await.unwrap_err(),
    ] {
        assert!(error.to_string().contains("set binlog_format to ROW"), "{error}");
    }
    assert!(!inbox.store().check().await.unwrap().is_healthy());
    for format in ["MIXED", "ROW"] {
        database.run(&format!("SET GLOBAL binlog_format = '{format}'")).await;
        inbox.setup().await.unwrap();
        assert_nothing_to_fix(&inbox.store().check().await.unwrap());
        assert_eq!(process(&inbox, format).await.unwrap(), Outcome::Processed(()));
        assert!(matches!(process(&inbox, format).await, Ok(Outcome::Duplicate(_))));
    }
}

/// Only MariaDB has the mode in which an empty text is NULL.
#[tokio::test]
async fn empty_texts_stay_empty_in_every_mode() {
    let server = Server::start();
    let databases = [
        Database::on(&server.url(), 1).await,
        Database::on(&server.url(), 1).await,
    ];
    databases[1].run(VERSION_2.split_once("INSERT").unwrap().0).await;
    let mode = "/*M! SET GLOBAL sql_mode = 'STRICT_ALL_TABLES,EMPTY_STRING_IS_NULL' */ /*!80000 DO 0 */; FLUSH TABLES";
    databases[1].run(mode).await;
    for database in &databases {
        let inbox = without_idle_connections(database, "root");
        inbox.setup().await.unwrap();
        let mut empty = waiting("a", "");
        empty.message.payload.clear();
        park(&inbox, &[empty.clone(), waiting("b", "")], Duration::ZERO).await;
        let taken = take(&inbox, 10, 1).await;
        assert_eq!(taken.len(), 1);
        assert!(
            inbox
                .store()
                .fail(&empty.key(), taken[0].token, "", None)
                .await
                .unwrap()
        );
        let mut tx = inbox.store().begin().await.unwrap();
        inbox.store().write_answer(&mut tx, &empty.key(), b"").await.unwrap();
        inbox.store().commit(tx).await.unwrap();
        assert_eq!(inbox.store().find_answer(&empty.key()).await.unwrap(), Some(Vec::new()));
        let acquired = inbox.store().acquire(&inbox.key(id("c")), HOUR).await;
        assert!(matches!(acquired, Ok(Acquired::Leased(_))), "{acquired:?}");
        assert_eq!(inbox.list_pending(None, None, 10).await.unwrap().len(), 3);
    }
}

#[tokio::test]
async fn check_works_beside_a_statement_with_a_binary_argument() {
    let database = Database::new(2).await;
    let inbox = database.inbox().await;
    database.run("CREATE TABLE blobs (content BLOB)").await;
    let insert = inbox_mysql::sqlx::query("INSERT INTO blobs SELECT ? FROM DUAL WHERE SLEEP(1) = 0");
    let insert = insert.bind(&[0x85_u8, 0xf4, 0x50][..]).execute(&database.pool);
    let checks = async {
        while database.number("SELECT COUNT(*) FROM blobs").await == 0 {
            assert!(inbox.check().await.unwrap().is_healthy());
        }
    };
    tokio::join!(insert, checks).0.unwrap();
}
