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

/// Imitates Supabase's default privileges.
#[tokio::test]
async fn tables_that_an_http_api_exposes_prevent_startup() {
    let server = Server::start();
    let database = Database::on(&server.url(), 4).await;
    let run = async |sql: &str| database.run(&sql.replace("$schema", &database.schema)).await;
    let builder = || Store::builder(database.pool.clone()).hash_partitions(2);
    let store = || builder().build().unwrap();
    let open_tables = "SELECT count(*) FROM pg_class, unnest(ARRAY['anon', 'authenticated']) AS api
        WHERE relname LIKE 'inbox%' AND relkind IN ('r', 'p')
            AND has_table_privilege(api::name, oid, 'SELECT, INSERT, UPDATE, DELETE')";
    let follow_advice = async || {
        let error = assert_rejected(store(), "anon", Risk::PublicAccess).await;
        assert_starts(builder().accept_risk(Risk::PublicAccess).build().unwrap()).await;
        assert_ne!(database.number(open_tables).await, 0);
        run(&error[error.find("REVOKE").unwrap()..]).await;
        assert_eq!(database.number(open_tables).await, 0);
        assert_starts(store()).await;
    };
    run("CREATE ROLE anon; CREATE ROLE authenticated; CREATE ROLE analyst;
         ALTER DEFAULT PRIVILEGES IN SCHEMA $schema GRANT ALL ON TABLES TO anon, authenticated, analyst")
    .await;
    // The roles cannot use the schema yet.
    assert_starts(store()).await;
    run("GRANT USAGE ON SCHEMA $schema TO PUBLIC").await;
    follow_advice().await;

    // A deliberate grant, outside the schema that the API exposes by default.
    run("GRANT SELECT ON inbox_pending TO PUBLIC").await;
    assert_starts(store()).await;
    run("ALTER DEFAULT PRIVILEGES IN SCHEMA $schema GRANT SELECT ON TABLES TO PUBLIC").await;
    follow_advice().await;

    run(
        "GRANT ALL ON inbox_pending TO anon; ALTER TABLE inbox_pending ENABLE ROW LEVEL SECURITY;
         CREATE POLICY analysts ON inbox_pending TO analyst USING (true)",
    )
    .await;
    assert_starts(store()).await;
    run("CREATE POLICY everyone ON inbox_pending USING (true)").await;
    follow_advice().await;

    run(
        "GRANT SELECT ON inbox_events TO PUBLIC; ALTER ROLE anon LOGIN; DROP OWNED BY authenticated;
         DROP ROLE authenticated",
    )
    .await;
    assert_starts(store()).await;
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
