//! Settings that prevent startup. The `replicated` tests cover Galera.

use inbox_core::Risk;

use crate::database::{Database, Server, Store, pool};
use crate::sql::proxy;
use crate::startup::{assert_rejected, assert_starts};

#[tokio::test]
async fn each_risk_prevents_startup_unless_it_is_accepted_or_hidden() {
    let server = Server::start();
    let database = Database::on(&server.url(), 4).await;
    let builder = || Store::builder(database.pool.clone());
    for (name, value, risk) in [
        ("innodb_flush_log_at_trx_commit", 0, Risk::LossOnCrash),
        ("innodb_flush_log_at_trx_commit", 2, Risk::LossOnPowerFailure),
        ("sync_binlog", 0, Risk::LossOnPowerFailure),
    ] {
        database.run(&format!("SET GLOBAL {name} = {value}")).await;
        let error = assert_rejected(builder().build().unwrap(), name, risk).await;
        assert_starts(builder().accept_risk(risk).build().unwrap()).await;

        let (proxy, options) = proxy(&database);
        proxy.rewrite_statement(&format!("'{name}'"), "'hidden'");
        assert_starts(Store::new(pool(options, 4).await)).await;

        let advice = error.split('`').find(|part| part.starts_with("SET GLOBAL"));
        database.run(advice.unwrap()).await;
        assert_starts(builder().build().unwrap()).await;
    }
}

/// By default, MariaDB has no binary log, and MySQL syncs its binary log at each commit.
#[tokio::test]
async fn stock_servers_need_no_option() {
    for database in Database::both(4).await {
        assert_starts(Store::new(database.pool)).await;
    }
}
