//! Tests `billing`, the command, the page and the HTTP layer on MongoDB. `scripts/test system` runs this test, after it
//! has built the programs.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

mod billing;
mod command;
mod http;

use std::cell::Cell;
use std::sync::LazyLock;

use inbox_system_tests::{fairness, floods, outcomes};
use inbox_test_servers::{MongoDb, Proxy, unique_name};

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

#[tokio::test(flavor = "multi_thread")]
async fn tenants_at_most_double_the_requests() {
    let server = MongoDb::start();
    let (proxy, total) = (Proxy::before("127.0.0.1", server.port()), Cell::new(0));
    let url = format!("mongodb://127.0.0.1:{}/jobs?directConnection=true", proxy.port());
    let inbox = inbox::Inbox::new(inbox::mongodb::MongoInbox::connect(&url).await.unwrap(), "any").unwrap();
    inbox.setup().await.unwrap();
    let round_trips = async || {
        total.set(total.get() + proxy.round_trips());
        total.get()
    };
    fairness::tenants_at_most_double_the_requests(&inbox, round_trips).await;
}
