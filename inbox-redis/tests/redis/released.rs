//! Data that the commit 09cf252 has written.

#[path = "../../../tests/released/data/check.rs"]
mod check;

use inbox_redis::RedisInbox;
use inbox_redis::redis::cmd;
use inbox_test_servers::Redis;

use crate::Database;

#[tokio::test]
async fn data_of_09cf252_opens_whole_and_is_worked_off() {
    let server = Redis::start(&Redis::DURABLE);
    let (script, keys) = (
        include_str!("../fixtures/restore.lua"),
        include_str!("../fixtures/09cf252.txt"),
    );
    let database = Database::on(&server.url()).await;
    database.run::<()>(cmd("EVAL").arg((script, 0, keys))).await;
    check::opens_whole_and_is_worked_off(RedisInbox::connect(server.url()).await.unwrap()).await;
}
