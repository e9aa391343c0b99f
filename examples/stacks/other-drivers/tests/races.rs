//! Each application races with the library's own claims. `INBOX_COMMAND` is the path of the command `inbox`.

use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};
use std::time::Duration;

use inbox::mysql::MySqlInbox;
use inbox::postgres::PostgresInbox;
use inbox::sqlite::SqliteInbox;
use inbox::{BoxError, Inbox, MessageId, Transactions, Upkeep};
use inbox_test_servers::{MySql, Postgres};
use sqlx_0_9::{AssertSqlSafe, MySqlPool, query_scalar};
use tokio::time::sleep;

const ORDERS: i64 = 200;

type Result<T = ()> = std::result::Result<T, BoxError>;

fn command(url: &str, arguments: &str) -> Result<String> {
    let mut command = Command::new(std::env::var("INBOX_COMMAND")?);
    let output = command.env("INBOX_STORE", url).args(arguments.split(' ')).output()?;
    assert!(output.status.success(), "{arguments}: {output:?}");
    Ok(String::from_utf8(output.stdout)?)
}

/// The table `invoices` must exist. `run` runs a statement, and returns the number that it selects.
async fn race<S: Transactions + Upkeep>(
    program: &str,
    url: &str,
    store: S,
    run: impl AsyncFn(&mut S::Tx, &str) -> Result<Option<i64>>,
) -> Result {
    command(url, "setup")?;
    let inbox = Inbox::new(store, "billing")?;
    let store = inbox.store();
    let mut application = Command::new(program);
    application.env("DATABASE_URL", url);
    let mut application = application.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    let mut input = application.stdin.take().unwrap();
    let mut output = BufReader::new(application.stdout.take().unwrap()).lines();
    let mut wait_for_ack = || assert!(output.next().unwrap().unwrap().starts_with("acknowledged"));
    let bill = async |order: &str| -> Result<S::Tx> {
        let mut tx = store.begin().await?;
        if !inbox.is_duplicate(&mut tx, MessageId::new(order)?).await? {
            run(&mut tx, &format!("INSERT INTO invoices VALUES ('{order}')")).await?;
        }
        Ok(tx)
    };

    for number in 0..ORDERS {
        let order = format!("order-{number}");
        match number % 4 {
            // The application comes first.
            0 => {
                writeln!(input, "{order}")?;
                wait_for_ack();
                store.commit(bill(&order).await?).await?;
            }
            // Both begin at once.
            1 => {
                writeln!(input, "{order}")?;
                store.commit(bill(&order).await?).await?;
                wait_for_ack();
            }
            // The application meets an open claim.
            case => {
                let tx = bill(&order).await?;
                writeln!(input, "{order}")?;
                sleep(Duration::from_millis(10)).await;
                if case == 2 {
                    store.commit(tx).await?;
                } else {
                    store.rollback(tx).await?;
                }
                wait_for_ack();
            }
        }
    }
    writeln!(input, "refused")?;
    drop(input);
    assert!(!application.wait()?.success());
    assert!(inbox.find(MessageId::new("refused")?).await?.is_none());

    let mut tx = store.begin().await?;
    for counted in ["*", "DISTINCT order_id"] {
        let count = run(&mut tx, &format!("SELECT count({counted}) FROM invoices")).await?;
        assert_eq!(count, Some(ORDERS), "{counted}");
    }
    store.rollback(tx).await?;

    command(url, "purge --older-than 1h")?;
    let shown = command(url, "show order-0")?;
    assert!(shown.contains("billing") && shown.contains("processed"), "{shown}");
    command(url, "purge --older-than 1ms")?;
    for number in 0..ORDERS {
        assert!(inbox.find(MessageId::new(format!("order-{number}"))?).await?.is_none());
    }
    Ok(())
}

const TABLE: &str = "CREATE TABLE invoices (order_id TEXT CHECK (order_id <> 'refused'))";

#[tokio::test]
async fn sqlx_0_8_on_sqlite() -> Result {
    use inbox::sqlite::rusqlite::{Connection, OptionalExtension};

    let folder = tempfile::tempdir()?;
    let path = folder.path().join("billing.db");
    Connection::open(&path)?.execute_batch(TABLE)?;
    let (url, store) = (format!("sqlite://{}", path.display()), SqliteInbox::open(&path).await?);
    race(env!("CARGO_BIN_EXE_sqlite"), &url, store, async |tx, sql| {
        Ok(tx.query_row(sql, [], |row| row.get(0)).optional()?)
    })
    .await
}

#[tokio::test]
async fn sqlx_0_8_on_mariadb() -> Result {
    let server = MySql::start();
    let pool = MySqlPool::connect(&server.url()).await?;
    sqlx_0_9::query(TABLE).execute(&pool).await?;
    let store = MySqlInbox::new(pool);
    race(env!("CARGO_BIN_EXE_mysql"), &server.url(), store, async |tx, sql| {
        Ok(query_scalar(AssertSqlSafe(sql)).fetch_optional(&mut **tx).await?)
    })
    .await
}

#[tokio::test]
async fn synchronous_diesel_on_postgresql() -> Result {
    let server = Postgres::start();
    let store = PostgresInbox::connect(&server.url()).await?;
    sqlx_0_9::query(TABLE).execute(store.pool()).await?;
    race(env!("CARGO_BIN_EXE_postgres"), &server.url(), store, async |tx, sql| {
        Ok(query_scalar(AssertSqlSafe(sql)).fetch_optional(&mut **tx).await?)
    })
    .await
}
