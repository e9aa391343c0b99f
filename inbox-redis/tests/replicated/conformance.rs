//! The conformance suite on each topology.

use std::time::Duration;

use inbox_conformance::{Fixture, Law};
use inbox_core::{ConsumerGroup, Key, MessageId, Result, async_trait};
use inbox_redis::redis::cmd;
use inbox_redis::{Builder, RedisInbox, RedisTx, Servers, WaitFor};
use inbox_test_servers::{Redis, RedisCluster, RedisSentinel, unique_name};

use crate::query;

const MINUTE: Duration = Duration::from_secs(60);
const REPLICA: WaitFor = WaitFor::Replicas {
    count: 1,
    within: MINUTE,
};

struct Deployment {
    /// The hash tag of all keys, without its braces.
    tag: String,
    builder: Builder,
    servers: Servers,
    observer: RedisInbox,
}

#[async_trait]
impl Fixture for Deployment {
    type Store = RedisInbox;

    async fn connect(&self) -> Result<RedisInbox> {
        self.builder.clone().connect_to(&self.servers).await
    }

    async fn write_effect(&self, store: &RedisInbox, tx: &mut RedisTx, name: &str) -> Result<()> {
        tx.pipe().hincr(store.tagged("effects"), name, 1);
        Ok(())
    }

    async fn count_effects(&self, name: &str) -> Result<u64> {
        let count: Option<u64> = query(&self.observer, cmd("HGET").arg((self.observer.tagged("effects"), name))).await;
        Ok(count.unwrap_or(0))
    }

    fn cannot(&self, law: Law) -> Option<String> {
        let reason = match law {
            Law::Purge | Law::Clock => "all tests share these servers, and each purge would scan all their keys",
            Law::EarlyEnd => "a handler only queues commands, and the store sends MULTI and EXEC at commit",
            Law::Network => "with Sentinel or a cluster, the store discovers nodes and would bypass the suite's proxy",
            _ => return None,
        };
        Some(reason.into())
    }

    fn isolation_levels(&self) -> Vec<String> {
        vec!["MULTI and EXEC".into()]
    }

    async fn fail_statement(&self, store: &RedisInbox, tx: &mut RedisTx) -> Result<bool> {
        // Redis queues this command, fails it during EXEC, and still runs the others.
        tx.pipe().incr(store.tagged("invalid"), "not a number");
        Ok(true)
    }

    /// Writes a record in the format of schema version 1.
    async fn make_older(&self) -> Result<Option<Key>> {
        let id = MessageId::new("older")?;
        let key = format!("inbox:{{{}}}:billing:{id}", self.tag);
        let record = "2026-12-25T00:48:58.038Z claim=78faa8a509f044c68b8901a8ac8c1013";
        let () = query(&self.observer, cmd("SETEX").arg((key, 3_600, record))).await;
        Ok(Some(Key::new(ConsumerGroup::new("billing")?, id)))
    }

    async fn connect_named(&self, name: &str) -> Option<Result<RedisInbox>> {
        let builder = self.builder.clone().prefix(format!("{{{}}}:inbox:{name}", self.tag));
        Some(builder.connect_to(&self.servers).await)
    }

    async fn sever(&self, _store: &RedisInbox, mut tx: RedisTx) -> Result<()> {
        let connection: u64 = tx.query(cmd("CLIENT").arg("ID")).await?;
        let () = query(&self.observer, cmd("CLIENT").arg(("KILL", "ID", connection))).await;
        Ok(())
    }
}

async fn assert_conforming(url: &str, wait_for: WaitFor) {
    let report = inbox_conformance::run(async || {
        let tag = unique_name();
        let builder = RedisInbox::builder()
            .prefix(format!("{{{tag}}}:inbox"))
            .retention(24 * 60 * MINUTE)
            .timeout(MINUTE)
            .wait_for(wait_for);
        let servers = url.parse().unwrap();
        let observer = builder.clone().connect_to(&servers).await.unwrap();
        Deployment {
            tag,
            builder,
            servers,
            observer,
        }
    });
    let report = report.await;
    assert!(report.is_verified(), "{report}");
}

#[tokio::test(flavor = "multi_thread")]
async fn on_sentinel() {
    assert_conforming(&RedisSentinel::start().url(), REPLICA).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn on_a_cluster() {
    assert_conforming(&RedisCluster::start().url(), REPLICA).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn on_valkey_with_resp3() {
    let server = Redis::start_valkey(&Redis::DURABLE);
    let disk = WaitFor::Disk {
        replicas: 0,
        within: MINUTE,
    };
    assert_conforming(&format!("{}?protocol=resp3", server.url()), disk).await;
}
