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

use inbox_redis::RedisInbox;
use inbox_redis::redis::cmd;
use inbox_test_servers::Redis;

use crate::Database;

async fn load(keys: &str) -> (Redis, RedisInbox) {
    let (server, script) = (Redis::start(&Redis::DURABLE), include_str!("../fixtures/restore.lua"));
    let database = Database::on(&server.url()).await;
    database.run::<()>(cmd("EVAL").arg((script, 0, keys))).await;
    let store = RedisInbox::connect(server.url()).await.unwrap();
    (server, store)
}

#[tokio::test]
async fn data_of_09cf252_opens_whole_and_is_worked_off() {
    let (_server, store) = load(include_str!("../fixtures/09cf252.txt")).await;
    check::opens_whole_and_is_worked_off(store, Some(3)).await;
}

#[tokio::test]
async fn data_of_6abc485_opens_whole_and_is_worked_off() {
    let (_server, store) = load(include_str!("../fixtures/6abc485.txt")).await;
    check::opens_whole_and_is_worked_off(store, Some(3)).await;
}

#[tokio::test]
async fn checkpoints_of_6abc485_open_whole_and_skip_a_replay() {
    let (server, store) = load(include_str!("../fixtures/6abc485.txt")).await;
    let builder = RedisInbox::builder().prefix("{shop}:inbox");
    let shards = builder.find_shards(&server.url().parse().unwrap()).await.unwrap();
    assert_eq!(shards.stores().len(), 2);
    checkpoints::open_whole_and_skip_a_replay(store, shards.stores()).await;
}

#[tokio::test]
async fn data_of_84f0403_opens_whole_and_is_worked_off() {
    let (_server, store) = load(include_str!("../fixtures/84f0403.txt")).await;
    check::opens_whole_and_is_worked_off(store, Some(3)).await;
}

#[tokio::test]
async fn checkpoints_of_84f0403_open_whole_and_skip_a_replay() {
    let (server, store) = load(include_str!("../fixtures/84f0403.txt")).await;
    let builder = RedisInbox::builder().prefix("{shop}:inbox");
    let shards = builder.find_shards(&server.url().parse().unwrap()).await.unwrap();
    assert_eq!(shards.stores().len(), 2);
    checkpoints::open_whole_and_skip_a_replay(store, shards.stores()).await;
}

#[tokio::test]
async fn timers_of_84f0403_open_whole_and_continue() {
    let (_server, store) = load(include_str!("../fixtures/84f0403.txt")).await;
    check_timers::open_whole_and_continue(store).await;
}

#[tokio::test]
async fn data_of_83baed9_opens_whole_and_is_worked_off() {
    let (_server, store) = load(include_str!("../fixtures/83baed9.txt")).await;
    check::opens_whole_and_is_worked_off(store, Some(3)).await;
}

#[tokio::test]
async fn checkpoints_of_83baed9_open_whole_and_skip_a_replay() {
    let (server, store) = load(include_str!("../fixtures/83baed9.txt")).await;
    let builder = RedisInbox::builder().prefix("{shop}:inbox");
    let shards = builder.find_shards(&server.url().parse().unwrap()).await.unwrap();
    assert_eq!(shards.stores().len(), 2);
    checkpoints::open_whole_and_skip_a_replay(store, shards.stores()).await;
}

#[tokio::test]
async fn timers_of_83baed9_open_whole_and_continue() {
    let (_server, store) = load(include_str!("../fixtures/83baed9.txt")).await;
    check_timers::open_whole_and_continue(store).await;
}

#[tokio::test]
async fn states_of_83baed9_open_whole_and_continue() {
    let (_server, store) = load(include_str!("../fixtures/83baed9.txt")).await;
    check_states::open_whole_and_continue(store).await;
}

#[tokio::test]
async fn data_of_45e2041_opens_whole_and_is_worked_off() {
    let (_server, store) = load(include_str!("../fixtures/45e2041.txt")).await;
    check::opens_whole_and_is_worked_off(store, Some(3)).await;
}

#[tokio::test]
async fn checkpoints_of_45e2041_open_whole_and_skip_a_replay() {
    let (server, store) = load(include_str!("../fixtures/45e2041.txt")).await;
    let builder = RedisInbox::builder().prefix("{shop}:inbox");
    let shards = builder.find_shards(&server.url().parse().unwrap()).await.unwrap();
    assert_eq!(shards.stores().len(), 2);
    checkpoints::open_whole_and_skip_a_replay(store, shards.stores()).await;
}

#[tokio::test]
async fn timers_of_45e2041_open_whole_and_continue() {
    let (_server, store) = load(include_str!("../fixtures/45e2041.txt")).await;
    check_timers::open_whole_and_continue(store).await;
}

#[tokio::test]
async fn states_of_45e2041_open_whole_and_continue() {
    let (_server, store) = load(include_str!("../fixtures/45e2041.txt")).await;
    check_states::open_whole_and_continue(store).await;
}

#[tokio::test]
async fn notes_of_45e2041_open_whole_and_continue() {
    let (_server, store) = load(include_str!("../fixtures/45e2041.txt")).await;
    check_notes::open_whole_and_continue(store).await;
}
