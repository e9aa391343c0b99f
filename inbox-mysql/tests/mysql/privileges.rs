//! Revokes each privilege that the store needs, before a consumer starts and while it runs.

use std::time::Duration;

use inbox_consumer::{Consumer, MemoryBroker};
use inbox_core::{ErrorKind, Inbox, Key, NewMessage, Pending, Transactions, Upkeep};
use inbox_mysql::{MySqlInbox, sqlx};
use inbox_test_support::eventually;
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use sqlx::{AssertSqlSafe, raw_sql};

use crate::consumer::{broker, run_during};
use crate::database::{Database, PoolOptions, assert_nothing_to_fix, write_effect};

const LOGIN: &str = "LOGIN";

/// With XA, only purges need it.
const DELETE_RECORDS: &str = "DELETE ON inbox_events";

const PRIVILEGES: [&str; 9] = [
    LOGIN,
    "SELECT ON inbox_events",
    "INSERT ON inbox_events",
    "UPDATE ON inbox_events",
    DELETE_RECORDS,
    "SELECT ON inbox_pending",
    "INSERT ON inbox_pending",
    "UPDATE ON inbox_pending",
    "DELETE ON inbox_pending",
];

/// A user with its own database, and a consumer group of the same name.
struct Case {
    privilege: &'static str,
    user: String,
    database: Database,
    inbox: Inbox<MySqlInbox>,
    broker: MemoryBroker,
}

impl Case {
    async fn new(database: Database, privilege: &'static str) -> Self {
        database.inbox().await;
        let tables = ["effects", "inbox_events", "inbox_pending", "inbox_checkpoints"];
        let user = database.create_user(&tables).await;
        let pool = PoolOptions::new().max_connections(2);
        let pool = pool.connect_lazy_with(database.options().username(&user));
        Self {
            inbox: Inbox::new(MySqlInbox::new(pool), user.as_str()).unwrap(),
            broker: broker(0),
            privilege,
            user,
            database,
        }
    }

    async fn revoke(&self) {
        let Self {
            privilege,
            user,
            database,
            ..
        } = self;
        if *privilege != LOGIN {
            return database.run(&format!("REVOKE {privilege} FROM {user}")).await;
        }
        database.run(&format!("ALTER USER {user} ACCOUNT LOCK")).await;
        let any = format!("SELECT COALESCE(MAX(id), 0) FROM information_schema.processlist WHERE user = '{user}'");
        eventually("all are disconnected", async || {
            let connection = database.number(&any).await;
            let kill = raw_sql(AssertSqlSafe(format!("KILL {connection}")));
            // It may have ended by itself.
            let _ = kill.execute(&database.pool).await;
            connection == 0
        })
        .await;
    }

    async fn grant(&self) {
        let sql = match self.privilege {
            LOGIN => format!("ALTER USER {} ACCOUNT UNLOCK", self.user),
            privilege => format!("GRANT {privilege} TO {}", self.user),
        };
        self.database.run(&sql).await;
    }

    fn assert_names_the_cause(&self, text: &str) {
        let words = self.privilege.split_once(" ON ");
        let [what, place] = words.map_or(["locked".into(), self.user.clone()], |(command, table)| {
            [format!("{command} command"), table.to_owned()]
        });
        assert!(
            text.contains(&what) && (words.is_none() || text.contains(&place)),
            "{}: {text}",
            self.privilege
        );
    }

    fn consumer(&self) -> impl Future<Output = inbox_core::Result<impl std::fmt::Debug>> {
        let pause = Duration::from_millis(10);
        let consumer = Consumer::new(self.broker.clone(), self.inbox.clone());
        consumer
            .batch(2)
            .attempts(2)
            .backoff(pause, pause)
            .run(async |tx, message| {
                if message.original_id.ends_with("retried") && message.attempt == 1 {
                    return Err(sqlx::Error::RowNotFound);
                }
                write_effect(tx, &message.original_id).await
            })
    }

    fn publish(&self, round: &str) {
        for name in ["plain", "retried"] {
            self.broker.publish("orders", &format!("{round} {name}"), "");
        }
    }

    async fn wait_for_effects(&self, count: i64) {
        eventually(&format!("{count} effects, {}", self.privilege), async || {
            let dead = self
                .database
                .number("SELECT COUNT(*) FROM inbox_pending WHERE state = 'dead'");
            assert_eq!(dead.await, 0, "dead letters, {}", self.privilege);
            self.database.counts().await == (count, count)
        })
        .await;
    }

    fn is_waiting(&self, metrics: &PrometheusHandle) -> bool {
        let group = format!("\"{}\"", self.user);
        let is_up = |line: &str| line.starts_with("inbox_outages") && line.contains(&group) && !line.ends_with(" 0");
        metrics.render().lines().any(is_up)
    }

    async fn before_the_start(&self) {
        self.revoke().await;
        match self.inbox.store().check().await {
            Ok(health) => {
                assert!(!health.is_healthy(), "{}: {health}", self.privilege);
                self.assert_names_the_cause(&health.to_string());
            }
            Err(error) => self.assert_names_the_cause(&error.to_string()),
        }
        self.publish("before");
        let stopped = tokio::time::timeout(Duration::from_mins(1), Box::pin(self.consumer())).await;
        let error = stopped.unwrap().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Denied, "{error}");
        self.assert_names_the_cause(&error.to_string());
        self.grant().await;
        assert_nothing_to_fix(&self.inbox.store().check().await.unwrap());
    }

    async fn while_running(&self, metrics: &PrometheusHandle) {
        run_during(self.consumer(), async {
            self.wait_for_effects(2).await;
            self.revoke().await;
            self.publish("during");
            eventually(self.privilege, async || self.is_waiting(metrics)).await;
            self.grant().await;
            self.wait_for_effects(4).await;
            eventually("the outage ends", async || !self.is_waiting(metrics)).await;
        })
        .await;
    }
}

/// The cases take turns. In one task, those that poll the metrics would starve the consumers of the others.
#[tokio::test]
async fn consumer_stops_with_the_cause_or_waits_for_the_repair() {
    for privilege in PRIVILEGES {
        let recorder = PrometheusBuilder::new().build_recorder();
        let (metrics, _recording) = (recorder.handle(), metrics::set_default_local_recorder(&recorder));
        let case = Case::new(Database::new(1).await, privilege).await;
        case.before_the_start().await;
        case.while_running(&metrics).await;
    }
}

#[tokio::test]
async fn failed_enqueue_leaves_no_record_without_the_privilege_to_delete_it() {
    let case = Case::new(Database::new(1).await, DELETE_RECORDS).await;
    let message = NewMessage::new("leased", "").unwrap();
    let key = Key::new(case.inbox.group().clone(), message.message.id);
    let other = case.database.inbox().await;
    let _lease = other.store().acquire(&key, Duration::from_hours(1)).await.unwrap();
    case.revoke().await;

    let store = case.inbox.store();
    let mut tx = store.begin().await.unwrap();
    let error = case.inbox.enqueue(&mut tx, message.clone()).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InFlight, "{error}");
    assert_eq!(store.commit(tx).await.unwrap_err().kind(), ErrorKind::Handler);

    let mut tx = store.pool().begin().await.unwrap();
    let error = case.inbox.enqueue(&mut tx, message).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InFlight, "{error}");
    tx.commit().await.unwrap();
    assert_eq!(case.database.counts().await, (0, 0));
}

#[tokio::test]
async fn consumer_with_xa_works_without_deleting_records() {
    let case = Case::new(Database::without_binary_log(1).await, DELETE_RECORDS).await;
    case.revoke().await;
    let health = case.inbox.store().check().await.unwrap();
    case.assert_names_the_cause(&health.to_string());
    assert_eq!(health.is_healthy(), case.database.is_mariadb().await, "{health}");
    if health.is_healthy() {
        case.publish("without");
        run_during(case.consumer(), case.wait_for_effects(2)).await;
    }
}
