//! The Citus checks. No test runs Citus: they simulate the few catalog tables and functions that the store uses.

use inbox_consumer::Consumer;
use inbox_core::{Finding, Inbox, NewMessage, Outcome, Risk, Severity, Transactions, Upkeep};
use inbox_postgres::PostgresInbox;
use inbox_test_servers::{PgBouncer, with_address};
use inbox_test_support::Logs;

use crate::consumer::{broker, finished, run_during};
use crate::database::{Database, Options, Store, id, pool, process, proxy};
use crate::requests::statements;
use crate::startup::{assert_rejected, assert_starts};
use crate::support::driver::{Driver, Sqlx, for_each_driver};
use crate::support::fixture::url_of;
use crate::support::two_phase::recipe;

const NO_TRIGGERS: &str = "Citus has distributed tables";
const WORKER: &str = "the connection goes to a Citus worker";
const PROPAGATED_SET: &str = "citus.propagate_set_commands is local";

/// A coordinator on which `effects` is distributed. PostgreSQL lets a superuser move a table into `pg_catalog`, but not
/// create it there.
const SIMULATE: &str = "
    CREATE TABLE pg_dist_partition (logicalrelid regclass PRIMARY KEY, colocationid int NOT NULL);
    INSERT INTO pg_dist_partition VALUES ('effects', 1);
    CREATE TABLE pg_dist_node AS SELECT 1 AS nodeid;
    GRANT SELECT ON pg_dist_partition, pg_dist_node TO PUBLIC;
    ALTER TABLE pg_dist_partition SET SCHEMA pg_catalog;
    ALTER TABLE pg_dist_node SET SCHEMA pg_catalog;
    CREATE FUNCTION pg_catalog.citus_is_coordinator() RETURNS bool LANGUAGE sql AS 'SELECT true';
    CREATE FUNCTION pg_catalog.citus_add_local_table_to_metadata(regclass) RETURNS void LANGUAGE sql
        AS 'INSERT INTO pg_dist_partition VALUES ($1, 0)'";

const BECOME_WORKER: &str =
    "CREATE OR REPLACE FUNCTION pg_catalog.citus_is_coordinator() RETURNS bool LANGUAGE sql AS 'SELECT false'";

/// A database with the simulated catalog, the inbox's tables, and an application role that does not own them.
struct Simulated {
    database: Database,
    /// Logs in as the administrator.
    url: String,
}

impl Simulated {
    async fn new() -> Self {
        let (database, url) = Database::isolated(1).await;
        database.application().await;
        database.run(SIMULATE).await;
        Self { database, url }
    }

    /// Applies to new connections.
    async fn propagate_set(&self) {
        let options = self.database.options();
        let name = options.get_database().unwrap();
        let alter = format!("ALTER DATABASE {name} SET citus.propagate_set_commands = 'local'");
        self.database.run(&alter).await;
    }

    /// Accepts the risks, which turns them into warnings. The pool has one connection, so a probe that needed a second
    /// connection would hang.
    async fn inbox<D: Driver>(&self) -> Inbox<PostgresInbox<D>> {
        let url = url_of(&self.database.schema, &self.url);
        let pool = D::connect(&url, &[self.database.search_path()], 1).await;
        Inbox::new(accept_risks(PostgresInbox::builder(pool.unwrap())), "billing").unwrap()
    }

    /// Starts a consumer, and stops it once it has processed a new message.
    async fn consume<D: Driver>(&self, inbox: &Inbox<PostgresInbox<D>>) {
        let (broker, (_, before)) = (broker(0), self.database.counts().await);
        broker.publish("orders", &before.to_string(), "");
        let insert = format!("INSERT INTO {}.effects VALUES ('a')", self.database.schema);
        let consumer = Consumer::new(broker.clone(), inbox.clone()).run(async |tx, _| D::run(tx, &insert).await);
        run_during(consumer, finished(&broker, &self.database)).await;
        assert_eq!(self.database.counts().await, (before + 1, before + 1));
    }

    /// Expects exactly these warnings from `check`. Two consumers on a new store must log the one about `SET` once.
    async fn assert_warns<D: Driver>(&self, inbox: &Inbox<PostgresInbox<D>>, expected: &[&str]) {
        assert_check_warns(inbox, expected).await;
        let (logs, _collecting) = Logs::warnings();
        self.consume(inbox).await;
        self.consume(inbox).await;
        let warnings = usize::from(expected.contains(&PROPAGATED_SET));
        assert_eq!(logs.count("code=citus_set_propagation"), warnings);
    }
}

fn accept_risks<P>(builder: inbox_postgres::Builder<P>) -> PostgresInbox<P> {
    let builder = builder.accept_risk(Risk::NonAtomicCommit).accept_risk(Risk::SplitBrain);
    builder.build().unwrap()
}

#[tokio::test]
async fn simulated_catalog_prevents_startup_without_triggers_and_on_a_worker() {
    let citus = Simulated::new().await;
    let store = Store::new(pool(citus.database.options(), 4).await);
    let error = assert_rejected(store.clone(), NO_TRIGGERS, Risk::NonAtomicCommit).await;
    let (_, sql) = error.split_once("as an administrator: ").unwrap();
    citus.database.run(sql).await;
    assert_starts(store.clone()).await;

    citus.database.run(BECOME_WORKER).await;
    assert_rejected(store, WORKER, Risk::SplitBrain).await;
}

/// Expects warnings that begin with the `expected` texts, and no fault, which would change the CLI's exit code.
async fn assert_check_warns(inbox: &Inbox<impl Upkeep>, expected: &[&str]) -> Vec<Finding> {
    let health = inbox.store().check().await.unwrap();
    assert!(health.is_healthy(), "{health}");
    assert_eq!(health.findings().len(), expected.len(), "{health}");
    for (finding, beginning) in health.findings().iter().zip(expected) {
        assert!(finding.problem.starts_with(beginning), "{health}");
    }
    health.findings().to_vec()
}

/// Runs the SQL in the warning about triggers, expects the warning to be gone, and returns the SQL.
async fn repair(inbox: &Inbox<impl Upkeep>, administrator: &Database) -> String {
    let warning = assert_check_warns(inbox, &[NO_TRIGGERS]).await.remove(0);
    let (_, sql) = warning.remedy.split_once(": ").unwrap();
    administrator.run(sql).await;
    assert_check_warns(inbox, &[]).await;
    sql.to_owned()
}

async fn simulated_catalog_warns_in_check_and_once_at_startup<D: Driver>() {
    let citus = Simulated::new().await;
    citus.propagate_set().await;
    citus
        .assert_warns(&citus.inbox::<D>().await, &[NO_TRIGGERS, PROPAGATED_SET])
        .await;
    let triggers = "SELECT count(*) FROM pg_trigger WHERE NOT tgisinternal";
    assert_eq!(citus.database.number(triggers).await, 0);

    citus.database.run(BECOME_WORKER).await;
    citus
        .assert_warns(&citus.inbox::<D>().await, &[WORKER, PROPAGATED_SET])
        .await;
}

for_each_driver!(simulated_catalog_warns_in_check_and_once_at_startup);

/// Each failing probe loses only its own warning. The errors are those that would stop a consumer or make it wait.
async fn simulated_catalog_with_failing_probes_fails_nothing<D: Driver>() {
    let citus = Simulated::new().await;
    citus.propagate_set().await;
    for (change, expected) in [
        ("DROP FUNCTION citus_is_coordinator", &[NO_TRIGGERS, PROPAGATED_SET][..]),
        ("REVOKE SELECT ON pg_dist_partition FROM PUBLIC", &[PROPAGATED_SET]),
        (
            "CREATE FUNCTION pg_catalog.citus_is_coordinator() RETURNS bool LANGUAGE plpgsql
                 AS 'BEGIN RAISE connection_failure; END'",
            &[PROPAGATED_SET],
        ),
    ] {
        citus.database.run(change).await;
        citus.assert_warns(&citus.inbox::<D>().await, expected).await;
    }
}

for_each_driver!(simulated_catalog_with_failing_probes_fails_nothing);

#[tokio::test]
async fn simulated_catalog_is_checked_unprepared_through_pgbouncer() {
    let citus = Simulated::new().await;
    citus.propagate_set().await;
    citus.database.run("DROP FUNCTION citus_is_coordinator").await;
    let options = citus.database.options();
    let bouncer = PgBouncer::before(options.get_host(), options.get_port(), 2, None);
    let through_bouncer = bouncer.url().parse::<Options>().unwrap();
    let store = Store::builder(pool(through_bouncer.database(options.get_database().unwrap()), 3).await);
    let store = store.schema(&citus.database.schema).prepared_statements(false);
    let inbox = Inbox::new(accept_risks(store), "billing").unwrap();
    citus.assert_warns(&inbox, &[NO_TRIGGERS, PROPAGATED_SET]).await;
}

#[tokio::test]
async fn simulated_catalog_without_nodes_or_distributed_tables_is_healthy() {
    let citus = Simulated::new().await;
    let empty = format!("{BECOME_WORKER}; DELETE FROM pg_dist_node; UPDATE pg_dist_partition SET colocationid = 0");
    citus.database.run(&empty).await;
    citus.assert_warns(&citus.inbox::<Sqlx>().await, &[]).await;
}

#[tokio::test]
async fn simulated_catalog_of_a_worker_is_reported_before_the_missing_tables() {
    let citus = Simulated::new().await;
    citus
        .database
        .run(&format!("{BECOME_WORKER}; DROP TABLE inbox_events, inbox_pending"))
        .await;
    let health = citus.inbox::<Sqlx>().await.store().check().await.unwrap();
    let [worker, missing] = health.findings() else {
        panic!("{health}")
    };
    assert!(worker.problem.starts_with(WORKER), "{health}");
    assert_eq!(missing.severity, Severity::Fault);
}

#[tokio::test]
async fn simulated_catalog_accepts_the_guides_recipe_and_repairs_broken_triggers() {
    let citus = Simulated::new().await;
    let (database, inbox) = (&citus.database, citus.inbox::<Sqlx>().await);
    database.run(&recipe(&database.schema, &database.schema)).await;
    citus.assert_warns(&inbox, &[]).await;
    for (damage, broken_triggers) in [
        ("ALTER TABLE inbox_events DISABLE TRIGGER two_phase", 1),
        ("ALTER TABLE inbox_pending ENABLE REPLICA TRIGGER two_phase", 1),
        ("DROP TRIGGER two_phase ON inbox_pending", 1),
        (
            "DROP TRIGGER two_phase ON inbox_pending;
             CREATE TRIGGER two_phase BEFORE INSERT ON inbox_pending EXECUTE FUNCTION inbox_two_phase()",
            1,
        ),
        ("DROP FUNCTION inbox_two_phase CASCADE", 2),
        ("DELETE FROM pg_dist_partition WHERE colocationid = 0", 2),
    ] {
        database.run(damage).await;
        let sql = repair(&inbox, database).await;
        assert_eq!(
            sql.matches("CREATE TRIGGER").count(),
            broken_triggers,
            "{damage}: {sql}"
        );
    }
    citus.consume(&inbox).await;
}

#[tokio::test]
async fn simulated_catalog_gets_triggers_that_work_with_a_publication_for_all_tables() {
    for is_from_the_guide in [true, false] {
        let citus = Simulated::new().await;
        let (database, inbox) = (&citus.database, citus.inbox::<Sqlx>().await);
        database.run("CREATE PUBLICATION everything FOR ALL TABLES").await;
        if is_from_the_guide {
            database.run(&recipe(&database.schema, &database.schema)).await;
        } else {
            repair(&inbox, database).await;
        }
        citus.assert_warns(&inbox, &[]).await;
    }
}

fn quoted(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// The administrator runs the check, so the grant must name the other roles: an owner, a consumer, and a producer with
/// column privileges. The schema comes from the builder or from the `search_path`.
#[tokio::test]
async fn simulated_catalog_prints_sql_that_runs_with_names_that_need_quoting() {
    const ODD: &str = r#"O'd "x" $$ \ %s;.ü"#;
    let citus = Simulated::new().await;
    let database = &citus.database;
    for (case, partitions, conforming_strings) in [("builder", 1, "on"), ("path", 2, "off")] {
        let (schema, table) = (format!("{ODD} {case}"), format!("{ODD}_events"));
        let roles = ["o", "c", "p", "r"].map(|role| format!("{ODD}{role}{partitions}{}", database.schema));
        let [owner, consumer, producer, reader] = roles.each_ref().map(|role| quoted(role));
        let (in_sql, events, pending) = (quoted(&schema), quoted(&table), quoted(&format!("{ODD}_pending")));
        let create = format!(
            "SET standard_conforming_strings = {conforming_strings};
             CREATE ROLE {owner}; CREATE ROLE {consumer}; CREATE ROLE {producer}; CREATE ROLE {reader};
             CREATE SCHEMA {in_sql} AUTHORIZATION {owner}; GRANT USAGE ON SCHEMA {in_sql} TO PUBLIC"
        );
        database.run(&create).await;
        let inbox_as = async |role: &str| {
            let session = Database {
                schema: schema.clone(),
                pool: pool(database.options(), 1).await,
            };
            session.run(&format!("SET ROLE {role}")).await;
            let mut store = Store::builder(session.pool.clone())
                .table(&table)
                .hash_partitions(partitions);
            match case {
                "builder" => store = store.schema(&schema),
                _ => session.run(&format!("SET search_path = {in_sql}")).await,
            }
            Inbox::new(accept_risks(store), "billing").unwrap()
        };
        inbox_as(&owner).await.setup().await.unwrap();
        let grant = format!(
            "GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA {in_sql} TO {consumer};
             GRANT INSERT (event_id) ON {in_sql}.{pending} TO {producer}; GRANT SELECT ON {in_sql}.{events} TO {reader}"
        );
        database.run(&grant).await;

        let sql = repair(&inbox_as("NONE").await, database).await;
        assert!(sql.contains(&producer) && !sql.contains(&reader), "{sql}");
        assert!(
            sql.find("GRANT DELETE").unwrap() < sql.find("CREATE TRIGGER").unwrap(),
            "{sql}"
        );
        for role in [&owner, &consumer] {
            let inbox = inbox_as(role).await;
            inbox.probe().await.unwrap();
            let outcome = inbox.process(id(role), async |tx| {
                inbox
                    .enqueue(tx, NewMessage::new(format!("after {role}"), "")?)
                    .await
                    .map(drop)
            });
            assert_eq!(outcome.await.unwrap(), Outcome::Processed(()));
            assert_check_warns(&inbox, &[]).await;
        }
    }
}

/// The requests that a store sends for each operation.
struct Requests {
    check: Vec<String>,
    first_ready: Vec<String>,
    second_ready: Vec<String>,
    process: Vec<String>,
}

async fn requests(database: &Database, url: &str, message: &str) -> Requests {
    let (proxy, _) = proxy(database);
    let url = with_address(url, ([127, 0, 0, 1], proxy.port()).into());
    let pool = <Sqlx as Driver>::connect(&url, &[database.search_path()], 1).await;
    let inbox = Inbox::new(accept_risks(Store::builder(pool.unwrap())), "billing").unwrap();
    // The first message prepares the statements.
    assert!(
        process(&inbox, &format!("before {message}"))
            .await
            .unwrap()
            .may_acknowledge()
    );
    statements(&proxy);
    assert!(inbox.store().check().await.unwrap().is_healthy());
    let check = statements(&proxy);
    inbox.store().ready().await.unwrap();
    let first_ready = statements(&proxy);
    inbox.store().ready().await.unwrap();
    let second_ready = statements(&proxy);
    assert_eq!(process(&inbox, message).await.unwrap(), Outcome::Processed(()));
    Requests {
        check,
        first_ready,
        second_ready,
        process: statements(&proxy),
    }
}

fn count_probes(requests: &[String]) -> usize {
    let words = ["FROM pg_catalog.pg_dist_", "citus", "pg_foreign_"];
    let is_probe = |request: &&String| words.iter().any(|word| request.contains(word));
    requests.iter().filter(is_probe).count()
}

#[tokio::test]
async fn plain_postgres_gets_no_probe_and_a_simulated_catalog_none_after_startup() {
    let (database, url) = Database::isolated(1).await;
    let inbox = database.inbox().await;
    assert_eq!(inbox.check_without_limit().await.unwrap().to_string(), "healthy");
    let plain = requests(&database, &url, "plain").await;
    for requests in [&plain.check, &plain.first_ready, &plain.second_ready, &plain.process] {
        assert_eq!(count_probes(requests), 0, "{requests:?}");
    }
    // Begin, claim, the handler's write, and commit.
    assert_eq!(plain.process.len(), 4, "{:?}", plain.process);

    database.run(SIMULATE).await;
    let citus = requests(&database, &url, "citus").await;
    assert_eq!((count_probes(&citus.check), count_probes(&citus.first_ready)), (3, 1));
    assert_eq!(citus.second_ready.len(), plain.second_ready.len());
    assert_eq!(citus.process.len(), 4, "{:?}", citus.process);
}
