//! Tests `billing`, the command, the page and the HTTP layer on MongoDB. `scripts/test system` runs this test, after it
//! has built the programs.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

mod billing;
mod command;
mod http;

use std::sync::LazyLock;

use inbox_system_tests::{floods, outcomes};
use inbox_test_servers::{MongoDb, unique_name};

/// Returns the URL of a new database on a server that the tests share. Its password is `secret`.
fn new_database() -> String {
    static SERVER: LazyLock<MongoDb> = LazyLock::new(MongoDb::with_users);
    SERVER.url(&unique_name())
}

#[tokio::test(flavor = "multi_thread")]
async fn no_flood_starves_a_tenant_or_a_job() {
    let store = inbox::mongodb::MongoInbox::connect(&new_database()).await.unwrap();
    floods::check("mongodb", store).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_message_has_one_of_three_outcomes_and_keys_stay_in_order() {
    let store = inbox::mongodb::MongoInbox::connect(&new_database()).await.unwrap();
    Box::pin(outcomes::check(store)).await;
}
