//! Whether an error is a wrong configuration, an outage or the message's fault.

use inbox_consumer::Consumer;
use inbox_core::{Error, ErrorKind, Inbox, Outcome, RetryPolicy};
use inbox_mysql::sqlx::{AssertSqlSafe, Connection, MySqlConnection, raw_sql};
use inbox_test_servers::skip;

use crate::consumer::broker;
use crate::database::{Database, Options, PoolOptions, Server, Store, id, process, write_effect};

/// Returns the error that ends a consumer whose pool has these options.
async fn startup_error(options: Options) -> Error {
    let inbox = Inbox::new(Store::new(PoolOptions::new().connect_lazy_with(options)), "billing").unwrap();
    // The consumer would wait forever for a retryable error.
    let error = inbox.probe().await.unwrap_err();
    assert!(!error.is_retryable(), "{error}");
    let broker = broker(1);
    let run = Consumer::new(broker.clone(), inbox).run(async |tx, _| write_effect(tx, "a").await);
    let error = Box::pin(run).await.unwrap_err();
    assert_eq!(broker.unacknowledged(), 1);
    error
}

#[tokio::test]
async fn server_that_requires_tls_ends_startup() {
    let server = Server::start();
    let database = Database::on(&server.url(), 1).await;
    database.inbox().await;
    database.run("SET GLOBAL require_secure_transport = ON").await;
    let error = startup_error(database.options()).await;
    assert_eq!(error.kind(), ErrorKind::Denied, "{error}");
    assert!(error.to_string().contains("ssl-mode"), "{error}");
}

#[tokio::test]
async fn options_that_the_server_rejects_end_startup() {
    let database = Database::new(1).await;
    database.inbox().await;
    for options in [
        database.options().timezone(Some("Nowhere/Land".to_owned())),
        database.options().charset("missing"),
        database.options().collation("missing"),
        database.options().collation("latin1_bin"),
    ] {
        let error = startup_error(options).await;
        assert!(error.to_string().contains("the connection's options"), "{error}");
    }
}

#[tokio::test]
async fn account_that_is_blocked_after_failed_logins_ends_startup() {
    let server = Server::start();
    let database = Database::on(&server.url(), 1).await;
    // MySQL takes a password only with TLS or RSA, which these tests lack.
    if !database.is_mariadb().await {
        return skip("the server is not MariaDB");
    }
    database.inbox().await;
    let user = database.create_user(&["*"]).await;
    let limit = format!("ALTER USER {user} IDENTIFIED BY 'right'; SET GLOBAL max_password_errors = 1");
    database.run(&limit).await;
    let options = database.options().username(&user);
    let wrong = options.clone().password("wrong");
    assert!(MySqlConnection::connect_with(&wrong).await.is_err());
    let error = startup_error(options.password("right")).await;
    assert_eq!(error.kind(), ErrorKind::Denied, "{error}");
    assert!(error.to_string().contains("4150"), "{error}");
}

/// `SIGNAL` imitates the errors, because most need a failing disk or a replication group.
#[tokio::test]
async fn handler_is_blamed_only_for_errors_of_its_own_statement() {
    let database = Database::new(1).await;
    let inbox = database.inbox().await.with_retry(RetryPolicy::never());
    let outages = [3, 1026, 1030, 1615, 1878, 3015, 3019, 3781, 3798, 3950, 6400];
    // The last two are outages only on MySQL, which then also closes the connection.
    let mistakes = [1197, 1273, 1298, 4025, 4150, 4151, 4081, 4082];
    for (numbers, kind) in [
        (&outages[..], ErrorKind::Unavailable),
        (&[1689, 3058], ErrorKind::Busy),
        (&mistakes, ErrorKind::Handler),
    ] {
        for number in numbers {
            let signal = format!("SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = {number}");
            let failed = inbox.process(id("a"), async |tx| {
                write_effect(tx, "a").await?;
                raw_sql(AssertSqlSafe(signal.clone()))
                    .execute(&mut **tx)
                    .await
                    .map(drop)
            });
            let error = failed.await.unwrap_err();
            assert_eq!(error.kind(), kind, "{number}: {error:#}");
        }
    }
    assert_eq!(process(&inbox, "a").await.unwrap(), Outcome::Processed(()));
    assert_eq!(database.counts().await, (1, 1));
}
