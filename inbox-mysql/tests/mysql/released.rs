//! Data that the commit 09cf252 has written.

#[path = "../../../tests/released/data/check.rs"]
mod check;

use crate::database::{Database, Store};

#[tokio::test]
async fn data_of_09cf252_opens_whole_and_is_worked_off() {
    let database = Database::new(6).await;
    database.run(include_str!("../fixtures/09cf252.sql")).await;
    check::opens_whole_and_is_worked_off(Store::new(database.pool.clone())).await;
}
