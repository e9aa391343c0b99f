//! Data that released commits have written.

#[path = "../../../tests/released/data/check.rs"]
mod check;
#[path = "../../../tests/released/data/check_notes.rs"]
mod check_notes;
#[path = "../../../tests/released/data/check_states.rs"]
mod check_states;
#[path = "../../../tests/released/data/check_timers.rs"]
mod check_timers;
#[path = "../../../tests/released/data/check_checkpoints.rs"]
mod checkpoints;

use crate::database::{Database, Store};

async fn load(dump: &str) -> Store {
    let database = Database::new(6).await;
    database.run(dump).await;
    Store::new(database.pool.clone())
}

#[tokio::test]
async fn data_of_09cf252_opens_whole_and_is_worked_off() {
    let store = load(include_str!("../fixtures/09cf252.sql")).await;
    check::opens_whole_and_is_worked_off(store, Some(3)).await;
}

#[tokio::test]
async fn data_of_6abc485_opens_whole_and_is_worked_off() {
    let store = load(include_str!("../fixtures/6abc485.sql")).await;
    check::opens_whole_and_is_worked_off(store, Some(3)).await;
}

#[tokio::test]
async fn checkpoints_of_6abc485_open_whole_and_skip_a_replay() {
    let first = load(include_str!("../fixtures/6abc485.sql")).await;
    let second = load(include_str!("../fixtures/6abc485-shard-1.sql")).await;
    checkpoints::open_whole_and_skip_a_replay(first.clone(), &[first, second]).await;
}

#[tokio::test]
async fn data_of_84f0403_opens_whole_and_is_worked_off() {
    let store = load(include_str!("../fixtures/84f0403.sql")).await;
    check::opens_whole_and_is_worked_off(store, Some(3)).await;
}

#[tokio::test]
async fn checkpoints_of_84f0403_open_whole_and_skip_a_replay() {
    let first = load(include_str!("../fixtures/84f0403.sql")).await;
    let second = load(include_str!("../fixtures/84f0403-shard-1.sql")).await;
    checkpoints::open_whole_and_skip_a_replay(first.clone(), &[first, second]).await;
}

#[tokio::test]
async fn timers_of_84f0403_open_whole_and_continue() {
    let store = load(include_str!("../fixtures/84f0403.sql")).await;
    check_timers::open_whole_and_continue(store).await;
}

#[tokio::test]
async fn data_of_83baed9_opens_whole_and_is_worked_off() {
    let store = load(include_str!("../fixtures/83baed9.sql")).await;
    check::opens_whole_and_is_worked_off(store, Some(3)).await;
}

#[tokio::test]
async fn checkpoints_of_83baed9_open_whole_and_skip_a_replay() {
    let first = load(include_str!("../fixtures/83baed9.sql")).await;
    let second = load(include_str!("../fixtures/83baed9-shard-1.sql")).await;
    checkpoints::open_whole_and_skip_a_replay(first.clone(), &[first, second]).await;
}

#[tokio::test]
async fn timers_of_83baed9_open_whole_and_continue() {
    let store = load(include_str!("../fixtures/83baed9.sql")).await;
    check_timers::open_whole_and_continue(store).await;
}

#[tokio::test]
async fn states_of_83baed9_open_whole_and_continue() {
    let store = load(include_str!("../fixtures/83baed9.sql")).await;
    check_states::open_whole_and_continue(store).await;
}

#[tokio::test]
async fn data_of_45e2041_opens_whole_and_is_worked_off() {
    let store = load(include_str!("../fixtures/45e2041.sql")).await;
    check::opens_whole_and_is_worked_off(store, Some(3)).await;
}

#[tokio::test]
async fn checkpoints_of_45e2041_open_whole_and_skip_a_replay() {
    let first = load(include_str!("../fixtures/45e2041.sql")).await;
    let second = load(include_str!("../fixtures/45e2041-shard-1.sql")).await;
    checkpoints::open_whole_and_skip_a_replay(first.clone(), &[first, second]).await;
}

#[tokio::test]
async fn timers_of_45e2041_open_whole_and_continue() {
    let store = load(include_str!("../fixtures/45e2041.sql")).await;
    check_timers::open_whole_and_continue(store).await;
}

#[tokio::test]
async fn states_of_45e2041_open_whole_and_continue() {
    let store = load(include_str!("../fixtures/45e2041.sql")).await;
    check_states::open_whole_and_continue(store).await;
}

#[tokio::test]
async fn notes_of_45e2041_open_whole_and_continue() {
    let store = load(include_str!("../fixtures/45e2041.sql")).await;
    check_notes::open_whole_and_continue(store).await;
}
