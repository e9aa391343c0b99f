//! Failovers by Sentinel.

use inbox_core::Upkeep;
use inbox_test_servers::{Proxy, RedisSentinel};

use crate::load::Load;
use crate::{assert_wakes, connect, timeline};

#[tokio::test(flavor = "multi_thread")]
async fn crash_of_the_primary_loses_and_repeats_nothing() {
    let mut servers = RedisSentinel::start();
    let without_waiting = connect(&servers.url(), 1).await;
    let load = Load::start(&connect(&format!("{}?replicas=1", servers.url()), 1).await).await;
    let before = timeline(&without_waiting.stores()[0]).await;
    let old = servers.crash_primary();
    Load::start(&without_waiting).await.finish().await;
    assert_ne!(timeline(&without_waiting.stores()[0]).await, before);
    assert_wakes(&without_waiting.stores()[0]).await;
    servers.start_again(old);
    load.finish().await;
}

/// The old primary keeps accepting writes for some seconds, and then forgets them.
#[tokio::test(flavor = "multi_thread")]
async fn planned_failover_loses_nothing_also_behind_a_proxy() {
    let servers = RedisSentinel::start();
    let proxy = Proxy::before("127.0.0.1", servers.node(servers.primary()).port());
    let mut loads = Vec::new();
    for url in [&format!("redis://127.0.0.1:{}", proxy.port()), &servers.url()] {
        let health = connect(url, 1).await.check().await.unwrap();
        assert!(health.to_string().contains("a failover can lose"), "{health}");
        let store = connect(&format!("{url}?replicas=1"), 1).await;
        assert_eq!(store.check().await.unwrap().to_string(), "healthy");
        loads.push(Load::start(&store).await);
    }
    servers.fail_over();
    proxy.redirect(servers.node(servers.primary()).port());
    servers.wait_until_healthy();
    for load in loads {
        load.finish().await;
    }
}
