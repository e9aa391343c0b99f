//! Mistakes with files that the store warns of, but does not refuse.

use inbox::sqlite::rusqlite::hooks::{AuthAction, AuthContext, Authorization};
use inbox::sqlite::rusqlite::{Connection, Transaction};
use inbox::sqlite::{SqliteInbox, SqliteTable};
use inbox::{ConsumerGroup, NewMessage};
use inbox_test_support::warnings;
use sqlx::{Connection as _, Executor};
use sqlx_sqlite::SqliteConnection;

use crate::{Database, id, open_inbox, open_pool};

const ATTACHED: &str = "code=sqlite_attached_file";
const URL: &str = "code=sqlite_path_is_url";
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

#[tokio::test]
async fn file_that_is_named_like_a_url_opens_with_a_warning() {
    let folder = tempfile::tempdir().unwrap();
    for (name, is_url) in [("sqlite:app.db", true), ("sqlite::memory:", true), ("sqlite.db", false)] {
        let path = folder.path().join(name);
        let first = open_inbox(&path).await;
        first.setup().await.unwrap();
        let mut tx = open_pool(&path).begin().await.unwrap();
        assert!(!first.is_duplicate(&mut tx, id("a")).await.unwrap());
        tx.commit().await.unwrap();

        let open_again = async { assert!(open_inbox(&path).await.find(id("a")).await.unwrap().is_some()) };
        assert_eq!(warnings(URL, open_again).await.len(), usize::from(is_url), "{name}");
        let health = inbox::Upkeep::check(first.store()).await.unwrap();
        assert!(health.is_healthy(), "{health}");
        assert_eq!(health.to_string().contains("looks like a URL"), is_url, "{health}");
    }
}

#[tokio::test]
async fn url_that_cannot_be_opened_gets_the_warning_too() {
    let open = async { assert!(SqliteInbox::open("sqlite://app.db").await.is_err()) };
    assert_eq!(warnings(URL, open).await.len(), 1);
}
