//! Revokes each privilege that the store needs, before a consumer starts and while it runs.

use std::future::poll_fn;
use std::time::Duration;

use futures_util::future::join_all;
use inbox_consumer::{Consumer, MemoryBroker};
use inbox_core::{BoxError, Inbox, Severity, Upkeep};
use inbox_test_support::{Wait, eventually};
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};

use crate::consumer::broker;
use crate::database::{Database, PoolOptions, Server, Store, store_for_batches, write_effect};
use crate::support::driver::{Driver, Sqlx};

const LOGIN: &str = "LOGIN";
const CONNECT: &str = "CONNECT ON DATABASE postgres";

/// Each privilege, the words that name it in errors, and what `check` calls its absence. A consumer works without those
/// that are only a warning.
const PRIVILEGES: [(&str, &str, Severity); 21] = [
    (LOGIN, "not permitted to log in", Severity::Fault),
    (CONNECT, "for database", Severity::Fault),
    ("USAGE ON SCHEMA $name", "USAGE on the schema", Severity::Fault),
    ("SELECT ON inbox_events", "for table inbox_events", Severity::Fault),
    ("INSERT ON inbox_events", "for table inbox_events", Severity::Fault),
    ("UPDATE ON inbox_events", "for table inbox_events", Severity::Fault),
    ("DELETE ON inbox_events", "grant DELETE", Severity::Warning),
    ("SELECT ON inbox_pending", "for table inbox_pending", Severity::Fault),
    ("INSERT ON inbox_pending", "for table inbox_pending", Severity::Fault),
    ("UPDATE ON inbox_pending", "for table inbox_pending", Severity::Fault),
    ("DELETE ON inbox_pending", "for table inbox_pending", Severity::Fault),
    ("SELECT ON inbox_checkpoints", "inbox_checkpoints", Severity::Warning),
    (
        "INSERT, UPDATE, DELETE ON inbox_checkpoints",
        "inbox_checkpoints",
        Severity::Warning,
    ),
    ("USAGE ON SEQUENCE inbox_events_id_seq", "for sequence", Severity::Fault),
    ("USAGE ON LANGUAGE plpgsql", "for language", Severity::Fault),
    ("EXECUTE ON FUNCTION set_config", "set_config", Severity::Fault),
    ("EXECUTE ON FUNCTION txid_status", "txid_status", Severity::Fault),
    (
        "EXECUTE ON FUNCTION txid_current_if_assigned",
        "txid_current",
        Severity::Fault,
    ),
    (
        "EXECUTE ON FUNCTION pg_relation_size(regclass)",
        "pg_relation_size",
        Severity::Fault,
    ),
    (
        "EXECUTE ON FUNCTION pg_cancel_backend",
        "pg_cancel_backend",
        Severity::Warning,
    ),
    (
        "EXECUTE ON FUNCTION pg_terminate_backend",
        "pg_terminate_backend",
        Severity::Warning,
    ),
];

/// A role with its own schema and consumer group, all of the same name.
struct Case<'a> {
    privilege: &'a str,
    cause: &'a str,
    severity: Severity,
    /// Has a single connection, because concurrent grants on one object fail.
    operator: &'a Database,
    database: Database,
    inbox: Inbox<Store>,
    broker: MemoryBroker,
}

fn grant(privilege: &str) -> String {
    match privilege {
        LOGIN => "ALTER ROLE $name LOGIN".into(),
        _ => format!("GRANT {privilege} TO $name"),
    }
}

impl<'a> Case<'a> {
    async fn new(
        server: &Server,
        operator: &'a Database,
        (privilege, cause, severity): (&'a str, &'a str, Severity),
    ) -> Self {
        let database = Database::on(&server.url(), 1).await;
        database.inbox().await;
        let pool = PoolOptions::new().max_connections(2);
        let pool = pool.connect_lazy_with(database.options().username(&database.schema));
        let this = Self {
            privilege,
            cause,
            severity,
            operator,
            inbox: Inbox::new(store_for_batches(pool), database.schema.as_str()).unwrap(),
            database,
            broker: broker(0),
        };
        // The table of nats-outbox has such a column.
        this.run("ALTER TABLE inbox_events ADD id bigserial; CREATE ROLE $name; GRANT INSERT ON effects TO $name")
            .await;
        this.run(&PRIVILEGES.map(|(privilege, ..)| grant(privilege)).join(";"))
            .await;
        this
    }

    async fn run(&self, sql: &str) {
        let sql = sql.replace("$name", &self.database.schema);
        self.operator
            .run(&format!("{}; {sql}", self.database.switch_sql()))
            .await;
    }

    async fn revoke(&self) {
        match self.privilege {
            LOGIN => self.run("ALTER ROLE $name NOLOGIN").await,
            privilege => self.run(&format!("REVOKE {privilege} FROM $name")).await,
        }
        if matches!(self.privilege, LOGIN | CONNECT) {
            let name = &self.database.schema;
            let end = format!("SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity WHERE usename = '{name}'");
            eventually("all are disconnected", async || self.database.number(&end).await == 0).await;
        }
    }

    fn assert_names_the_cause(&self, text: &str) {
        assert!(text.contains(self.cause), "{}: {text}", self.privilege);
    }

    async fn assert_check_reports_it(&self) {
        match self.inbox.store().check().await {
            Ok(health) => {
                self.assert_names_the_cause(&health.to_string());
                assert_eq!(
                    health.is_healthy(),
                    self.severity == Severity::Warning,
                    "{}",
                    self.privilege
                );
            }
            Err(error) => self.assert_names_the_cause(&error.to_string()),
        }
    }

    /// Publishes a batch. Its last message needs a second attempt.
    fn publish(&self, round: &str) {
        for name in ["first", "second", "last"] {
            self.broker.publish("orders", &format!("{round} {name}"), "");
        }
    }

    /// Runs a consumer during `work`. Returns `false` if it stops before, which it may only do with the cause.
    async fn consume_during(&self, work: impl Future) -> bool {
        let pause = Duration::from_millis(10);
        let consumer = Consumer::new(self.broker.clone(), self.inbox.clone());
        let consumer = consumer.batch(3).backoff(pause, pause).run(async |tx, message| {
            write_effect(tx, &message.original_id).await?;
            if message.original_id.ends_with("last") && message.attempt == 1 {
                let _ = Sqlx::run(tx, "SELECT 1 / 0").await;
            }
            Ok::<_, BoxError>(())
        });
        tokio::select! {
            ended = Box::pin(consumer) => {
                self.assert_names_the_cause(&ended.unwrap_err().to_string());
                false
            }
            _ = work => true,
        }
    }

    /// Asks seldom, because all cases share one thread.
    async fn until(&self, what: &str, condition: impl AsyncFn() -> bool) {
        let what = format!("{}: {what}", self.privilege);
        Wait::seconds(180).every_millis(100).eventually(&what, condition).await;
    }

    async fn finished(&self) {
        let left = "SELECT count(*) FROM inbox_pending";
        let is_done = async || self.broker.unacknowledged() == 0 && self.database.number(left).await == 0;
        self.until("the work is done", is_done).await;
    }

    async fn until_gauge_is(&self, is_up: bool, metrics: &PrometheusHandle) {
        let is_outage = |line: &str| line.starts_with("inbox_outages") && !line.ends_with(" 0");
        self.until("the gauge changes", async || {
            metrics.render().lines().any(is_outage) == is_up
        })
        .await;
    }

    async fn before_the_start(&self) {
        self.revoke().await;
        self.assert_check_reports_it().await;
        self.publish("before");
        let has_worked = self.consume_during(self.finished()).await;
        assert_eq!(has_worked, self.severity == Severity::Warning, "{}", self.privilege);
        self.run(&grant(self.privilege)).await;
        let health = self.inbox.store().check().await.unwrap();
        assert!(
            health.is_healthy() && !health.to_string().contains(self.cause),
            "{health}"
        );
    }

    async fn while_running(&self, metrics: &PrometheusHandle) {
        let outage = async {
            self.publish("after");
            self.finished().await;
            self.revoke().await;
            self.publish("during");
            match self.severity {
                Severity::Fault => self.until_gauge_is(true, metrics).await,
                Severity::Warning => self.finished().await,
            }
            self.assert_check_reports_it().await;
            self.run(&grant(self.privilege)).await;
            self.finished().await;
            self.until_gauge_is(false, metrics).await;
        };
        if self.consume_during(outage).await {
            assert_eq!(self.database.counts().await, (9, 9), "{}", self.privilege);
        } else {
            // The server then says that the tables do not exist.
            assert!(self.privilege.contains("SCHEMA"), "{} has stopped it", self.privilege);
        }
    }
}

#[tokio::test]
async fn consumer_stops_with_the_cause_or_waits_for_the_repair() {
    let server = Server::start();
    let operator = Database::on(&server.url(), 1).await;
    // With these settings, the store confirms its commits, but they wait for no standby.
    operator.run("ALTER SYSTEM SET synchronous_commit = local").await;
    operator.run("ALTER SYSTEM SET synchronous_standby_names = '*'").await;
    operator.run("SELECT pg_reload_conf()").await;
    let is_loaded = "SELECT count(*) WHERE current_setting('synchronous_standby_names') = '*'";
    eventually("the settings apply", async || operator.number(is_loaded).await == 1).await;
    for (privilege, ..) in PRIVILEGES {
        if [CONNECT, "LANGUAGE", "FUNCTION"]
            .iter()
            .any(|word| privilege.contains(word))
        {
            operator.run(&format!("REVOKE {privilege} FROM PUBLIC")).await;
        }
    }
    let mut cases = Vec::new();
    for privilege in PRIVILEGES {
        cases.push(Case::new(&server, &operator, privilege).await);
    }
    join_all(cases.iter().map(async |case| {
        case.before_the_start().await;
        let recorder = PrometheusBuilder::new().set_buckets(&[1.0]).unwrap().build_recorder();
        let handle = recorder.handle();
        let mut running = Box::pin(case.while_running(&handle));
        poll_fn(|context| metrics::with_local_recorder(&recorder, || running.as_mut().poll(context))).await;
    }))
    .await;
}
