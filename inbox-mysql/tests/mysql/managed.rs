//! Imitates managed services.

use crate::database::{Database, Server};
use crate::sql::managed::renew_password_of_consumer;

#[tokio::test]
async fn unsafe_disk_settings_stop_neither_the_check_nor_the_probe() {
    let server = Server::start();
    let database = Database::on(&server.url(), 1).await;
    let inbox = database.inbox().await;
    database.run("SET GLOBAL innodb_flush_log_at_trx_commit = 2").await;
    inbox.pause().await.unwrap();
    let health = inbox.check_without_limit().await.unwrap();
    for words in ["innodb_flush_log_at_trx_commit", "is paused"] {
        assert!(!health.is_healthy() && health.to_string().contains(words), "{health}");
    }
    inbox.probe().await.unwrap();
}

#[tokio::test]
async fn consumer_continues_with_a_new_password() {
    let database = Database::new(1).await;
    // MySQL takes a password only with TLS or RSA, which these tests lack.
    if database.number("SELECT VERSION() LIKE '%MariaDB%'").await == 0 {
        return inbox_test_servers::skip("the server is not MariaDB");
    }
    database.inbox().await;
    let user = database.create_user(&["*"]).await;
    let set = |password| format!("ALTER USER {user} IDENTIFIED BY '{password}'");
    database.run(&set("old")).await;
    renew_password_of_consumer(&database, &user, &set("new")).await;
}
