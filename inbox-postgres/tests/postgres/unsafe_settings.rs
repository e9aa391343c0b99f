//! Settings that prevent startup. [`crate::citus`] covers Citus.

use inbox_consumer::{Consumer, MemoryBroker};
use inbox_core::Risk;
use inbox_test_support::eventually;

use crate::consumer::run_during;
use crate::database::{Database, Server, Store, pool, write_effect};
use crate::startup::{assert_rejected, assert_starts};

#[tokio::test]
async fn each_risk_prevents_startup_unless_it_is_accepted_or_hidden() {
    let server = Server::start();
    let database = Database::on(&server.url(), 4).await;
    let builder = || Store::builder(database.pool.clone());
    assert_starts(builder().build().unwrap()).await;

    let set = async |name: &str, value: &str| {
        database.run(&format!("ALTER SYSTEM SET {name} = {value}")).await;
        database.run("SELECT pg_reload_conf()").await;
        let is_set = format!("SELECT count(*) WHERE current_setting('{name}') = '{value}'");
        eventually(name, async || database.number(&is_set).await == 1).await;
    };
    for (name, risk, other) in [
        ("fsync", Risk::LossOnPowerFailure, Risk::LossOnCrash),
        ("synchronous_commit", Risk::LossOnCrash, Risk::LossOnPowerFailure),
    ] {
        set(name, "off").await;
        assert_rejected(builder().build().unwrap(), name, risk).await;
        assert_rejected(builder().accept_risk(other).build().unwrap(), name, risk).await;
        assert_starts(builder().accept_risk(risk).build().unwrap()).await;
        set(name, "on").await;
    }

    database.run("ALTER TABLE inbox_events SET UNLOGGED").await;
    assert_rejected(builder().build().unwrap(), "inbox_events", Risk::UnloggedTables).await;
    assert_starts(builder().accept_risk(Risk::UnloggedTables).build().unwrap()).await;

    // PostgreSQL shows these settings to every role, so make the query fail instead.
    set("fsync", "off").await;
    let (proxy, options) = crate::database::proxy(&database);
    proxy.rewrite_statement("SELECT json_build_array(", "SELECT unknown(");
    assert_starts(Store::new(pool(options, 4).await)).await;
}

#[tokio::test]
async fn running_consumer_carries_on() {
    let database = Database::new(3).await;
    let (inbox, broker) = (database.inbox().await, MemoryBroker::new());
    let consumer = Consumer::new(broker.clone(), inbox.clone()).run(async |tx, _| write_effect(tx, "effect").await);
    let operator = async {
        broker.publish("orders", "before", "");
        broker.drained().await;
        database.run("ALTER TABLE inbox_events SET UNLOGGED").await;
        inbox.probe().await.unwrap();
        broker.publish("orders", "after", "");
        broker.drained().await;
    };
    run_during(consumer, operator).await;
    assert_eq!(database.number("SELECT count(*) FROM effects").await, 2);
}
