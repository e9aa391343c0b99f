//! Prepares the SQL stores as their administrator.

use inbox_system_tests::program::Store;
use sqlx::{AssertSqlSafe, Connection, MySqlConnection, PgConnection, raw_sql};

/// Loads the data of the last release with schema 3, which a later `setup` migrates.
pub(crate) async fn load_schema_3(store: &Store) {
    let dump = match store {
        Store::Sqlite(_) => include_str!("../../inbox-sqlite/tests/fixtures/5dfd46c8.sql"),
        Store::MySql(_) => include_str!("../../inbox-mysql/tests/fixtures/5dfd46c8.sql"),
        _ => include_str!("../../inbox-postgres/tests/fixtures/5dfd46c8.sql"),
    };
    run(store, dump).await;
}

pub(crate) async fn run(store: &Store, statements: &str) {
    let (url, sql) = (store.url(), raw_sql(AssertSqlSafe(statements)));
    match store {
        Store::Sqlite(_) => {
            let file = rusqlite::Connection::open(url.trim_start_matches("sqlite:")).unwrap();
            file.execute_batch(statements).unwrap();
        }
        Store::MySql(_) => {
            let mut connection = MySqlConnection::connect(&url).await.unwrap();
            sql.execute(&mut connection).await.unwrap();
        }
        Store::Postgres(_) => {
            let mut connection = PgConnection::connect(&url).await.unwrap();
            sql.execute(&mut connection).await.unwrap();
        }
        _ => panic!("{url} has no SQL"),
    }
}
