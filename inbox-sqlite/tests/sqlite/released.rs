//! Data that the commit 09cf252 has written.

#[path = "../../../tests/released/data/check.rs"]
mod check;

use inbox_sqlite::SqliteInbox;

use crate::Database;

#[tokio::test]
async fn data_of_09cf252_opens_whole_and_is_worked_off() {
    let (database, dump) = (Database::new(), include_str!("../fixtures/09cf252.sql"));
    database.connect().execute_batch(dump).unwrap();
    check::opens_whole_and_is_worked_off(SqliteInbox::open(database.path()).await.unwrap()).await;
}
