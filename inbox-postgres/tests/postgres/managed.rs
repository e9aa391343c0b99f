//! Imitates managed services.

use inbox_core::{Risk, Upkeep};
use inbox_test_servers::ReplicatedPostgres;
use inbox_test_support::eventually;

use crate::database::{Database, Pool, Server, Store, pool, proxy};
use crate::sql::managed::{count_round_trips_of_check, renew_password_of_consumer};

/// As on Neon, a standby keeps commits safe instead of the disk.
#[tokio::test]
async fn storage_of_a_provider_stops_neither_the_trials_nor_the_probe() {
    let servers = ReplicatedPostgres::start();
    let database = Database::on(&servers.url(), 1).await;
    // This hides the standby from `pg_stat_replication`, as if it had no session.
    let hide = "DO $$ BEGIN EXECUTE format('CREATE OR REPLACE VIEW pg_catalog.pg_stat_replication AS %s WHERE false',
                rtrim(pg_get_viewdef('pg_stat_replication'), ';')); END $$";
    database.run(hide).await;
    count_round_trips_of_check(&database).await;

    database.run("ALTER SYSTEM SET fsync = off").await;
    database.run("SELECT pg_reload_conf()").await;
    let is_off = "SELECT count(*) WHERE current_setting('fsync') = 'off'";
    eventually("fsync is off", async || database.number(is_off).await == 1).await;
    let inbox = database
        .inbox_with(|builder| builder.accept_risk(Risk::LossOnPowerFailure))
        .await;
    inbox.probe().await.unwrap();
    inbox.pause().await.unwrap();
    let health = inbox.check_without_limit().await.unwrap();
    let [fsync, pause] = health.findings() else {
        panic!("{health}")
    };
    assert!(
        health.is_healthy() && fsync.problem.contains("fsync is off"),
        "{health}"
    );
    assert!(pause.problem.contains("is paused"), "{health}");

    let (proxy, options) = proxy(&database);
    proxy.rewrite_statement("ROLLBACK TO SAVEPOINT inbox;", "CLOSE ALL; COMMIT; BEGIN;");
    let health = Store::new(pool(options, 1).await).check().await.unwrap();
    assert!(health.to_string().contains("does not roll back"), "{health}");
}

#[tokio::test]
async fn consumer_continues_with_a_new_password() {
    let server = Server::start();
    let database = Database::on(&server.url(), 1).await;
    database.inbox().await;
    let rules = "host all shop 127.0.0.1/32 md5\nhost all all 127.0.0.1/32 trust\n";
    std::fs::write(server.socket_folder().join("data/pg_hba.conf"), rules).unwrap();
    database
        .run("CREATE ROLE shop LOGIN PASSWORD 'old' IN ROLE postgres; SELECT pg_reload_conf()")
        .await;
    renew_password_of_consumer(&database, "shop", "ALTER ROLE shop PASSWORD 'new'").await;
}

/// Returns the roles of which a check warns.
async fn writers(pool: &Pool) -> Vec<String> {
    let health = Store::new(pool.clone()).check().await.unwrap();
    assert!(health.is_healthy(), "{health}");
    let warnings = health
        .findings()
        .iter()
        .filter_map(|finding| finding.problem.split_once(" can write"));
    warnings.map(|(role, _)| role.to_owned()).collect()
}

/// As on Supabase, the owner is a member of a role that gets each new table.
#[tokio::test]
async fn check_warns_of_roles_that_can_write_by_default() {
    let database = Database::new(1).await;
    let name = &database.schema;
    let run = async |sql: &str| database.run(&sql.replace("$name", name)).await;
    run(
        "CREATE ROLE $name_anon LOGIN PASSWORD 'secret'; CREATE ROLE $name_reader; CREATE ROLE $name_chosen;
         CREATE ROLE $name LOGIN PASSWORD 'secret' IN ROLE $name_anon; GRANT ALL ON SCHEMA $name TO PUBLIC;
         ALTER DEFAULT PRIVILEGES FOR ROLE $name IN SCHEMA $name GRANT ALL ON TABLES TO $name_anon;
         ALTER DEFAULT PRIVILEGES FOR ROLE $name IN SCHEMA $name GRANT SELECT ON TABLES TO $name_reader",
    )
    .await;
    let log_in = async |role: &str| pool(database.options().username(role).password("secret"), 1).await;
    let (owner, anon) = (log_in(name).await, &*format!("{name}_anon"));
    Store::new(owner.clone()).setup().await.unwrap();
    run("GRANT ALL ON inbox_pending TO $name_chosen").await;
    assert_eq!(writers(&owner).await, [anon]);
    assert!(
        writers(&log_in(anon).await).await.is_empty(),
        "a service may get its own privileges in this way"
    );

    for (change, expected) in [
        ("ALTER TABLE inbox_events ENABLE ROW LEVEL SECURITY", &[anon][..]),
        ("ALTER TABLE inbox_pending ENABLE ROW LEVEL SECURITY", &[anon]),
        ("ALTER TABLE inbox_checkpoints ENABLE ROW LEVEL SECURITY", &[]),
        ("CREATE POLICY reads ON inbox_pending FOR SELECT USING (true)", &[]),
        (
            "CREATE POLICY chosen ON inbox_pending TO $name_chosen USING (true)",
            &[],
        ),
        ("CREATE POLICY open ON inbox_pending USING (true)", &[anon]),
        ("REVOKE ALL ON inbox_pending FROM $name_anon", &[]),
        ("GRANT DELETE ON inbox_pending TO PUBLIC", &["PUBLIC"]),
    ] {
        run(change).await;
        assert_eq!(writers(&owner).await, expected, "{change}");
    }
}

#[tokio::test]
async fn check_fails_if_consumers_cannot_tell_the_ids_of_their_group() {
    let database = Database::new(1).await;
    let inbox = database.inbox().await;
    database
        .run("INSERT INTO inbox_checkpoints (consumer_group, name, value) VALUES ('billing', 'ids', '?')")
        .await;
    let health = inbox.check_without_limit().await.unwrap();
    assert!(
        !health.is_healthy() && health.to_string().contains("no consumer"),
        "{health}"
    );
}

#[cfg(feature = "sqlx-0_8")]
#[tokio::test]
async fn sqlx_0_8_without_a_cache_leaks_only_prepared_statements() {
    use inbox_core::Pending;
    use inbox_test_support::OneMessage;
    use sqlx_core_0_8::executor::Executor;
    use sqlx_postgres_0_8::{PgConnectOptions, PgPoolOptions};

    let database = Database::new(1).await;
    let inbox = database.inbox().await;
    let options: PgConnectOptions = inbox_test_servers::postgres_url().parse().unwrap();
    let options = options
        .options([("search_path", &database.schema)])
        .statement_cache_capacity(0);
    let pool = PgPoolOptions::new().max_connections(1).connect_lazy_with(options);
    for (prepares, expected) in [(false, 0..1), (true, 20..usize::MAX)] {
        let builder = inbox_postgres::PostgresInbox::builder(pool.clone());
        let store = builder.prepared_statements(prepares).build().unwrap();
        for _ in 0..20 {
            store
                .take(inbox.group(), 1, std::time::Duration::from_secs(1))
                .await
                .unwrap();
            // An empty take prepares nothing.
            store.find_pending(&inbox.key(crate::database::id("a"))).await.unwrap();
        }
        let leaked = pool.fetch_all("SELECT name FROM pg_prepared_statements").await.unwrap();
        assert!(expected.contains(&leaked.len()), "{} statements", leaked.len());
    }
}
