//! Runs the conformance suite and the kill test on the plain SQL table.

#![cfg(feature = "postgres")]
#![allow(clippy::unwrap_used, reason = "tests may panic")]

use std::net::{SocketAddr, ToSocketAddrs};

use custom_store::SqlTable;
use inbox_conformance::{KeyValueFixture, kill_test};
use inbox_core::{Inbox, MessageId};
use inbox_key_value::{KeyValue, KeyValueInbox, Result};
use inbox_test_servers::{postgres_url, unique_name};
use sqlx::postgres::PgConnectOptions;
use sqlx::{AssertSqlSafe, raw_sql};

type Tx = <SqlTable as KeyValue>::Tx;

/// The processes of a kill test use the server of the test's own.
const URL: &str = "INBOX_KILL_TEST_URL";

fn options() -> PgConnectOptions {
    std::env::var(URL).unwrap_or_else(|_| postgres_url()).parse().unwrap()
}

fn server() -> SocketAddr {
    let options = options();
    let addresses = (options.get_host(), options.get_port()).to_socket_addrs();
    addresses.unwrap().next().unwrap()
}

async fn open(address: SocketAddr, schema: String) -> Result<SqlTable> {
    let options = options().host(&address.ip().to_string()).port(address.port());
    let table = SqlTable::new(options.options([("search_path", &schema)]), 4);
    let create = format!("SELECT pg_advisory_xact_lock(2); CREATE SCHEMA IF NOT EXISTS {schema}");
    raw_sql(AssertSqlSafe(create)).execute(&table.pool).await.unwrap();
    Ok(table)
}

async fn ignore_result(tx: &mut Tx, statement: &'static str) {
    let _ = raw_sql(statement).execute(&mut **tx).await;
}

fn fixture(schema: String) -> KeyValueFixture {
    KeyValueFixture::on_server(server(), move |address| open(address, schema.clone()))
        .fail_statement_with(|tx: &mut Tx| Box::pin(ignore_result(tx, "SELECT 1 / 0")))
        .end_in_handler_with(|tx: &mut Tx| Box::pin(ignore_result(tx, "COMMIT")))
}

mod laws {
    inbox_conformance::laws!(super::fixture(super::unique_name()));
}

/// Otherwise, the laws would run in one process.
#[tokio::test]
async fn server_is_not_embedded() {
    assert!(!open(server(), unique_name()).await.unwrap().is_embedded());
}

#[test]
fn kills() {
    if std::env::var(URL).is_ok() {
        return kill_test(3, async |name| fixture(name.into()));
    }
    let mut test = std::process::Command::new(std::env::current_exe().unwrap());
    assert!(
        test.args(["kills", "--exact"])
            .env(URL, postgres_url())
            .status()
            .unwrap()
            .success()
    );
}

#[tokio::test]
async fn handler_cannot_commit_without_its_record_unnoticed() {
    let table = open(server(), unique_name()).await.unwrap();
    let inbox = Inbox::new(KeyValueInbox::new(table), "billing").unwrap();
    inbox.setup().await.unwrap();
    for (statement, may_have_effects) in [("COMMIT", true), ("ROLLBACK", true), ("SELECT 1 / 0", false)] {
        let id = MessageId::new(statement).unwrap();
        let outcome = inbox.process(id, async |tx| {
            let _ = raw_sql(statement).execute(&mut ***tx).await;
            Result::<()>::Ok(())
        });
        assert_eq!(
            outcome.await.unwrap_err().may_have_effects(),
            may_have_effects,
            "{statement}"
        );
        assert!(inbox.find(id).await.unwrap().is_none());
    }
}
