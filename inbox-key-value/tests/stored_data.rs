//! Data that released commits have written in the key-value format.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

#[path = "../../tests/released/data/check.rs"]
mod check;
#[path = "../../tests/released/data/check_notes.rs"]
mod check_notes;
#[path = "../../tests/released/data/check_states.rs"]
mod check_states;
#[path = "../../tests/released/data/check_timers.rs"]
mod check_timers;
#[path = "../../tests/released/data/check_checkpoints.rs"]
mod checkpoints;

use base64::prelude::{BASE64_STANDARD, Engine};
use custom_store::Redb;
use inbox_key_value::{KeyValue, KeyValueInbox};
use tempfile::TempDir;

async fn load(dump: &str) -> (TempDir, KeyValueInbox<Redb>) {
    let folder = tempfile::tempdir().unwrap();
    let database = Redb::open(folder.path().join("inbox")).unwrap();
    let decode = |text| BASE64_STANDARD.decode(text).unwrap();
    let entries = dump.lines().map(|line| line.split_once(' ').unwrap());
    let writes = entries.map(|(key, value)| (decode(key), Some(decode(value))));
    let mut tx = database.begin().await.unwrap();
    database.write(&mut tx, writes.collect()).await.unwrap();
    database.commit(tx).await.unwrap();
    (folder, KeyValueInbox::new(database))
}

#[tokio::test]
async fn data_of_84f0403_opens_whole_and_is_worked_off() {
    let (_folder, store) = load(include_str!("fixtures/84f0403.txt")).await;
    check::opens_whole_and_is_worked_off(store, None).await;
}

#[tokio::test]
async fn checkpoints_of_84f0403_open_whole_and_skip_a_replay() {
    let (_first, first) = load(include_str!("fixtures/84f0403.txt")).await;
    let (_second, second) = load(include_str!("fixtures/84f0403-shard-1.txt")).await;
    checkpoints::open_whole_and_skip_a_replay(first.clone(), &[first, second]).await;
}

#[tokio::test]
async fn timers_of_84f0403_open_whole_and_continue() {
    let (_folder, store) = load(include_str!("fixtures/84f0403.txt")).await;
    check_timers::open_whole_and_continue(store).await;
}

#[tokio::test]
async fn data_of_83baed9_opens_whole_and_is_worked_off() {
    let (_folder, store) = load(include_str!("fixtures/83baed9.txt")).await;
    check::opens_whole_and_is_worked_off(store, None).await;
}

#[tokio::test]
async fn checkpoints_of_83baed9_open_whole_and_skip_a_replay() {
    let (_first, first) = load(include_str!("fixtures/83baed9.txt")).await;
    let (_second, second) = load(include_str!("fixtures/83baed9-shard-1.txt")).await;
    checkpoints::open_whole_and_skip_a_replay(first.clone(), &[first, second]).await;
}

#[tokio::test]
async fn timers_of_83baed9_open_whole_and_continue() {
    let (_folder, store) = load(include_str!("fixtures/83baed9.txt")).await;
    check_timers::open_whole_and_continue(store).await;
}

#[tokio::test]
async fn states_of_83baed9_open_whole_and_continue() {
    let (_folder, store) = load(include_str!("fixtures/83baed9.txt")).await;
    check_states::open_whole_and_continue(store).await;
}

#[tokio::test]
async fn data_of_45e2041_opens_whole_and_is_worked_off() {
    let (_folder, store) = load(include_str!("fixtures/45e2041.txt")).await;
    check::opens_whole_and_is_worked_off(store, None).await;
}

#[tokio::test]
async fn checkpoints_of_45e2041_open_whole_and_skip_a_replay() {
    let (_first, first) = load(include_str!("fixtures/45e2041.txt")).await;
    let (_second, second) = load(include_str!("fixtures/45e2041-shard-1.txt")).await;
    checkpoints::open_whole_and_skip_a_replay(first.clone(), &[first, second]).await;
}

#[tokio::test]
async fn timers_of_45e2041_open_whole_and_continue() {
    let (_folder, store) = load(include_str!("fixtures/45e2041.txt")).await;
    check_timers::open_whole_and_continue(store).await;
}

#[tokio::test]
async fn states_of_45e2041_open_whole_and_continue() {
    let (_folder, store) = load(include_str!("fixtures/45e2041.txt")).await;
    check_states::open_whole_and_continue(store).await;
}

#[tokio::test]
async fn notes_of_45e2041_open_whole_and_continue() {
    let (_folder, store) = load(include_str!("fixtures/45e2041.txt")).await;
    check_notes::open_whole_and_continue(store).await;
}
