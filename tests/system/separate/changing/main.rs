//! Runs the scripts of the guide's page *Changing a running service*, between two versions of a service on JetStream.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

mod contents;
mod databases;
mod service;

use std::time::Duration;

use inbox::operators::TimerRequest;
use inbox::postgres::PostgresInbox;
use inbox::{Inbox, NewMessage, PendingFilter, PendingState};

use crate::contents::Contents;
use crate::databases::{Database, Postgres, Sqlite, Store};
use crate::service::{Service, YEAR, enqueue, id, set_timer};

const TABLE: &str = "inbox_events";

/// Leaves work in `old`, and expects all of it in the inbox that `change` returns.
async fn survives<Old: Store, New: Store>(old: &Inbox<Old>, change: impl AsyncFnOnce() -> Inbox<New>) {
    let service = Service::leave_work(old).await;
    let before = Contents::of(old).await;
    let new = change().await;
    assert_eq!(Contents::of(&new).await.created_in_units_of(Old::RESOLUTION), before);

    let (logs, _collecting) = inbox_test_support::Logs::warnings();
    service.finish_work(&new).await;
    service.replay(&new).await;
    for search in [
        "ERROR",
        "code=commits_lost*",
        "code=checkpoints_disabled",
        "code=records_gone",
        "code=out_of_order_*",
    ] {
        assert_eq!(logs.count_lines(&[search]), 0, "{}", logs.take_text());
    }
}

async fn rename_group(database: impl Database) {
    let old = database.open(TABLE, "billing").await;
    let change = async || {
        database.run("rename-group.sql").await.unwrap();
        database.open(TABLE, "invoicing").await
    };
    Box::pin(survives(&old, change)).await;
}

async fn rename_tables(database: impl Database, script: &str) {
    let old = database.open(TABLE, "billing").await;
    let change = async || {
        let objects = database.count_objects().await;
        database.run(script).await.unwrap();
        let new = database.open("billing_events", "billing").await;
        assert_eq!(database.count_objects().await, objects);
        new
    };
    Box::pin(survives(&old, change)).await;
}

async fn merge_groups(database: impl Database) {
    let old = database.open(TABLE, "billing").await;
    let service = Service::leave_work(&old).await;
    set_timer(&old, "cancelled since", Duration::ZERO).await;
    set_timer(&old, "moved since", Duration::ZERO).await;
    let new = database.open(TABLE, "invoicing").await;
    service.deliver(&new, &["e fails"]).await;
    set_timer(&new, "moved since", YEAR).await;

    let before = Contents::of(&old).await;
    database.run("rename-group.sql").await.unwrap_err();
    assert_eq!(Contents::of(&old).await, before, "a script that fails changes nothing");

    old.request_timer("cancelled since", TimerRequest::Cancel)
        .await
        .unwrap()
        .unwrap();
    database.run("merge-groups.sql").await.unwrap();
    let left = old.list_pending(PendingState::Waiting, None, 10).await.unwrap();
    assert_eq!(
        left.iter().map(|left| left.message.id).collect::<Vec<_>>(),
        [id("e fails")]
    );
    assert_eq!(old.timers(10, 10).await.unwrap(), []);
    service.finish_work(&database.open(TABLE, "invoicing").await).await;
}

async fn migrate(sqlite: &Sqlite, postgres: &Postgres) -> Inbox<PostgresInbox> {
    postgres.open(TABLE, "billing").await;
    sqlite.run("export-sqlite.sql").await.unwrap();
    postgres.run("import-postgres.sql").await.unwrap();
    postgres.open(TABLE, "billing").await
}

#[tokio::test]
async fn group_is_renamed_on_sqlite() {
    rename_group(Sqlite::new()).await;
}

#[tokio::test]
async fn group_is_renamed_on_postgres() {
    rename_group(Postgres::new()).await;
}

#[tokio::test]
async fn group_whose_new_name_has_run_is_merged_on_sqlite() {
    Box::pin(merge_groups(Sqlite::new())).await;
}

#[tokio::test]
async fn group_whose_new_name_has_run_is_merged_on_postgres() {
    Box::pin(merge_groups(Postgres::new())).await;
}

#[tokio::test]
async fn tables_are_renamed_on_sqlite() {
    rename_tables(Sqlite::new(), "rename-tables-sqlite.sql").await;
}

#[tokio::test]
async fn tables_are_renamed_on_postgres() {
    rename_tables(Postgres::new(), "rename-tables-postgres.sql").await;
}

#[tokio::test]
async fn service_moves_from_sqlite_to_postgres() {
    let sqlite = Sqlite::new();
    let postgres = Postgres::beside(&sqlite);
    let change = async || migrate(&sqlite, &postgres).await;
    Box::pin(survives(&sqlite.open(TABLE, "billing").await, change)).await;
}

#[tokio::test]
async fn messages_from_the_same_millisecond_keep_their_order_in_postgres() {
    let sqlite = Sqlite::new();
    let postgres = Postgres::beside(&sqlite);
    let old = sqlite.open(TABLE, "billing").await;
    let names: Vec<_> = (0..20).map(|number| format!("payment {number}")).collect();
    for name in &names {
        enqueue(&old, NewMessage::new(name, "").unwrap().ordering_key("account")).await;
    }
    let same_time = "UPDATE inbox_pending SET created_at = (SELECT min(created_at) FROM inbox_pending);";
    sqlite.execute(same_time).await.unwrap();

    let mut export = migrate(&sqlite, &postgres).await.export(&PendingFilter::new());
    let mut exported = Vec::new();
    while let Some(pending) = export.next().await.unwrap() {
        exported.push(pending.message.original_id);
    }
    assert_eq!(exported, names);
}
