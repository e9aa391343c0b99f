//! Today's version uses the last release's tables without `setup`, as a user who may only read and write rows.

use inbox::mysql::MySqlInbox;
use inbox::postgres::PostgresInbox;
use inbox::{Inbox, Pending, Transactions, Upkeep};
use inbox_system_tests::program::Store;
use inbox_test_servers::{MySql, Postgres};
use sqlx::MySqlPool;

use crate::deployment::Version::{Released, Today};
use crate::deployment::succeed;
use crate::schedules_and_limits::work_is_done;
use crate::{shop, sql};

#[tokio::test]
async fn jobs_timers_and_limits_run_on_tables_that_the_release_has_created() {
    run_on(Store::Postgres(Postgres::start()), Store::MySql(MySql::start())).await;
}

#[tokio::test]
async fn jobs_timers_and_limits_run_on_tables_that_the_release_has_migrated() {
    let (postgres, mysql) = (Store::Postgres(Postgres::start()), Store::MySql(MySql::start()));
    sql::load_schema_3(&postgres).await;
    sql::load_schema_3(&mysql).await;
    run_on(postgres, mysql).await;
}

async fn run_on(postgres: Store, mysql: Store) {
    sql::run(&postgres, "REVOKE CREATE ON SCHEMA public FROM PUBLIC").await;
    let on_postgres = PostgresInbox::connect(&set_up(&postgres).await).await.unwrap();
    let on_mysql = MySqlInbox::new(MySqlPool::connect(&set_up(&mysql).await).await.unwrap());
    tokio::join!(Box::pin(work(on_postgres)), Box::pin(work(on_mysql)));
}

/// Runs the release's `setup`, and returns the URL of a user with the guide's privileges.
async fn set_up(store: &Store) -> String {
    let url = store.url();
    succeed(Released.command("inbox", &format!("--store {url} setup")));
    sql::run(store, "CREATE USER app").await;
    for table in ["inbox_events", "inbox_pending", "inbox_checkpoints"] {
        sql::run(
            store,
            &format!("GRANT SELECT, INSERT, UPDATE, DELETE ON {table} TO app"),
        )
        .await;
    }
    let (scheme, address) = (url.split_once(':').unwrap().0, url.split_once('@').unwrap().1);
    let url = format!("{scheme}://app@{address}");
    succeed(Today.command("inbox", &format!("--store {url} check")));
    url
}

async fn work<S: Transactions + Pending + Upkeep>(store: S) {
    let inbox = Inbox::new(store, "without-setup").unwrap();
    shop::add_work(&inbox, "today").await.unwrap();
    tokio::select! {
        ended = shop::run(inbox.clone(), std::future::pending()) => panic!("the consumer has ended: {ended:?}"),
        () = work_is_done(&inbox, "today") => {}
    }
    assert_eq!(inbox.count_pending().await.unwrap().dead, 0);
}
