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

use inbox_mongodb::MongoInbox;
use inbox_mongodb::mongodb::bson::Bson;

use crate::place::Place;

async fn load(dump: &str) -> MongoInbox {
    let place = Place::new().await;
    for line in dump.lines() {
        let command = Bson::try_from(serde_json::from_str::<serde_json::Value>(line).unwrap()).unwrap();
        let reply = place.database.run_command(command.as_document().unwrap().clone());
        assert!(!reply.await.unwrap().contains_key("writeErrors"), "{line}");
    }
    place.store()
}

#[tokio::test]
async fn data_of_6abc485_opens_whole_and_is_worked_off() {
    let store = load(include_str!("../fixtures/6abc485.ndjson")).await;
    check::opens_whole_and_is_worked_off(store, Some(3)).await;
}

#[tokio::test]
async fn checkpoints_of_6abc485_open_whole_and_skip_a_replay() {
    let first = load(include_str!("../fixtures/6abc485.ndjson")).await;
    let second = load(include_str!("../fixtures/6abc485-shard-1.ndjson")).await;
    checkpoints::open_whole_and_skip_a_replay(first.clone(), &[first, second]).await;
}

#[tokio::test]
async fn data_of_84f0403_opens_whole_and_is_worked_off() {
    let store = load(include_str!("../fixtures/84f0403.ndjson")).await;
    check::opens_whole_and_is_worked_off(store, Some(3)).await;
}

#[tokio::test]
async fn checkpoints_of_84f0403_open_whole_and_skip_a_replay() {
    let first = load(include_str!("../fixtures/84f0403.ndjson")).await;
    let second = load(include_str!("../fixtures/84f0403-shard-1.ndjson")).await;
    checkpoints::open_whole_and_skip_a_replay(first.clone(), &[first, second]).await;
}

#[tokio::test]
async fn timers_of_84f0403_open_whole_and_continue() {
    let store = load(include_str!("../fixtures/84f0403.ndjson")).await;
    check_timers::open_whole_and_continue(store).await;
}

#[tokio::test]
async fn data_of_83baed9_opens_whole_and_is_worked_off() {
    let store = load(include_str!("../fixtures/83baed9.ndjson")).await;
    check::opens_whole_and_is_worked_off(store, Some(3)).await;
}

#[tokio::test]
async fn checkpoints_of_83baed9_open_whole_and_skip_a_replay() {
    let first = load(include_str!("../fixtures/83baed9.ndjson")).await;
    let second = load(include_str!("../fixtures/83baed9-shard-1.ndjson")).await;
    checkpoints::open_whole_and_skip_a_replay(first.clone(), &[first, second]).await;
}

#[tokio::test]
async fn timers_of_83baed9_open_whole_and_continue() {
    let store = load(include_str!("../fixtures/83baed9.ndjson")).await;
    check_timers::open_whole_and_continue(store).await;
}

#[tokio::test]
async fn states_of_83baed9_open_whole_and_continue() {
    let store = load(include_str!("../fixtures/83baed9.ndjson")).await;
    check_states::open_whole_and_continue(store).await;
}

#[tokio::test]
async fn data_of_45e2041_opens_whole_and_is_worked_off() {
    let store = load(include_str!("../fixtures/45e2041.ndjson")).await;
    check::opens_whole_and_is_worked_off(store, Some(3)).await;
}

#[tokio::test]
async fn checkpoints_of_45e2041_open_whole_and_skip_a_replay() {
    let first = load(include_str!("../fixtures/45e2041.ndjson")).await;
    let second = load(include_str!("../fixtures/45e2041-shard-1.ndjson")).await;
    checkpoints::open_whole_and_skip_a_replay(first.clone(), &[first, second]).await;
}

#[tokio::test]
async fn timers_of_45e2041_open_whole_and_continue() {
    let store = load(include_str!("../fixtures/45e2041.ndjson")).await;
    check_timers::open_whole_and_continue(store).await;
}

#[tokio::test]
async fn states_of_45e2041_open_whole_and_continue() {
    let store = load(include_str!("../fixtures/45e2041.ndjson")).await;
    check_states::open_whole_and_continue(store).await;
}

#[tokio::test]
async fn notes_of_45e2041_open_whole_and_continue() {
    let store = load(include_str!("../fixtures/45e2041.ndjson")).await;
    check_notes::open_whole_and_continue(store).await;
}
