//! The conformance suite on each topology.

use std::time::Duration;

use inbox_conformance::{Fixture, Law};
use inbox_core::{Result, async_trait};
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
        matches!(law, Law::Purge | Law::Clock).then(|| "Redis deletes each record after its time to live".into())
    }

    async fn sever(&self, _store: &RedisInbox, mut tx: RedisTx) -> Result<()> {
        let connection: u64 = tx.query(cmd("CLIENT").arg("ID")).await?;
        let () = query(&self.observer, cmd("CLIENT").arg(("KILL", "ID", connection))).await;
        Ok(())
    }
}

async fn assert_conforming(url: &str, wait_for: WaitFor) {
    let report = inbox_conformance::run(async || {
        let builder = RedisInbox::builder()
            .prefix(format!("{{{}}}:inbox", unique_name()))
            .timeout(MINUTE)
            .wait_for(wait_for);
        let servers = url.parse().unwrap();
        let observer = builder.clone().connect_to(&servers).await.unwrap();
        Deployment {
            builder,
            servers,
            observer,
        }
    });
    let report = report.await;
    assert!(report.is_conforming(), "{report}");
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
