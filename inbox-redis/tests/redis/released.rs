//! Data that released commits have written.

use inbox_core::Upkeep;
use inbox_redis::RedisInbox;
use inbox_redis::redis::cmd;
use inbox_test_servers::Redis;

use crate::Database;

inbox_test_released::tests!(Dumps since "09cf252");

#[derive(Default)]
struct Dumps(Vec<Redis>);

impl inbox_test_released::Loader for Dumps {
    type Store = RedisInbox;

    const EXTENSION: &str = "txt";

    async fn load(&mut self, keys: &str) -> RedisInbox {
        let server = Redis::start(&Redis::DURABLE);
        let script = include_str!("../fixtures/restore.lua");
        let database = Database::on(&server.url()).await;
        database.run::<()>(cmd("EVAL").arg((script, 0, keys))).await;
        let store = RedisInbox::connect(server.url()).await.unwrap();
        self.0.push(server);
        store
    }

    async fn shards(&mut self, _: RedisInbox, _: &str) -> Vec<RedisInbox> {
        let builder = RedisInbox::builder().prefix("{shop}:inbox");
        let shards = builder.find_shards(&self.0[0].url().parse().unwrap()).await.unwrap();
        assert_eq!(shards.stores().len(), 2);
        shards.setup().await.unwrap();
        shards.stores().to_vec()
    }
}
