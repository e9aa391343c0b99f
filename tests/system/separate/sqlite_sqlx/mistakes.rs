//! Mistakes with files that the store warns of, but does not refuse.

use inbox::sqlite::SqliteTable;
use inbox::sqlite::rusqlite::hooks::{AuthAction, AuthContext, Authorization};
use inbox::sqlite::rusqlite::{Connection, Transaction};
use inbox::{ConsumerGroup, NewMessage};
use inbox_test_support::warnings;
use sqlx::{Connection as _, Executor};
use sqlx_sqlite::SqliteConnection;

use crate::{Database, id};

const ATTACHED: &str = "code=sqlite_attached_file";
const ADD_DATABASES_WITHOUT_FILES: &str = "CREATE TEMP TABLE notes (note); ATTACH ':memory:' AS cache";
const ATTACH: &str = "ATTACH ?1 AS ledger";

#[tokio::test]
async fn claim_through_sqlx_warns_once_of_an_attached_file() {
    let (database, inbox) = Database::with_inbox().await;
    let claim = async |connection: &mut SqliteConnection, name| {
        let mut tx = connection.begin().await.unwrap();
        assert!(!inbox.is_duplicate(&mut tx, id(name)).await.unwrap());
        tx.commit().await.unwrap();
    };
    let mut connection = database.pool.acquire().await.unwrap();
    connection.execute(ADD_DATABASES_WITHOUT_FILES).await.unwrap();
    assert!(warnings(ATTACHED, claim(&mut connection, "a")).await.is_empty());

    let ledger = database.path.with_file_name("ledger.db");
    connection
        .execute(sqlx::query(ATTACH).bind(ledger.to_str()))
        .await
        .unwrap();
    let first = warnings(ATTACHED, claim(&mut connection, "b")).await;
    assert!(matches!(&first[..], [only] if only.contains("ledger.db")), "{first:?}");
    assert!(warnings(ATTACHED, claim(&mut connection, "c")).await.is_empty());
}

#[tokio::test]
async fn table_warns_once_of_an_attached_file() {
    let writes: [fn(&SqliteTable, &Transaction<'_>, &ConsumerGroup); 2] = [
        |table, tx, group| assert!(table.try_claim_in(tx, group, id("a")).unwrap().is_new()),
        |table, tx, group| {
            table.enqueue_in(tx, group, NewMessage::new("a", "").unwrap()).unwrap();
        },
    ];
    for write in writes {
        let (database, inbox) = Database::with_inbox().await;
        let connection = Connection::open(&database.path).unwrap();
        let table = SqliteTable::default();
        let run = async || write(&table, &connection.unchecked_transaction().unwrap(), inbox.group());
        connection.execute_batch(ADD_DATABASES_WITHOUT_FILES).unwrap();
        assert!(warnings(ATTACHED, run()).await.is_empty());

        let ledger = database.path.with_file_name("ledger.db");
        connection.execute(ATTACH, [ledger.to_str()]).unwrap();
        assert_eq!(warnings(ATTACHED, run()).await.len(), 1);
        assert!(warnings(ATTACHED, run()).await.is_empty());
    }
}

#[tokio::test]
async fn table_claims_on_a_connection_that_forbids_pragmas() {
    let (database, inbox) = Database::with_inbox().await;
    let mut connection = Connection::open(&database.path).unwrap();
    let forbid = |context: AuthContext<'_>| match context.action {
        AuthAction::Pragma { .. } => Authorization::Deny,
        _ => Authorization::Allow,
    };
    connection.authorizer(Some(forbid)).unwrap();
    let tx = connection.transaction().unwrap();
    let claim = SqliteTable::default().try_claim_in(&tx, inbox.group(), id("a"));
    assert!(claim.unwrap().is_new());
    tx.commit().unwrap();
}
