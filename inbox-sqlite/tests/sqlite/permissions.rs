//! Takes each permission that the store needs, before a consumer starts and while it runs.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;

use inbox_consumer::{Consumer, MemoryBroker};
use inbox_core::{ErrorKind, Inbox, Result, Upkeep};
use inbox_sqlite::SqliteInbox;
use inbox_test_support::Wait;
use metrics_exporter_prometheus::PrometheusBuilder;

use crate::Database;

const WAIT: Wait = Wait::seconds(60);

#[derive(Debug, Clone, Copy, PartialEq)]
enum Obstacle {
    /// A file in the database's folder has this mode. The empty name is the folder itself.
    Mode(&'static str, u32),
    QueryOnly,
}

const OBSTACLES: [Obstacle; 8] = [
    Obstacle::Mode("test.db", 0o400),
    Obstacle::Mode("test.db", 0),
    Obstacle::Mode("test.db-wal", 0o400),
    Obstacle::Mode("test.db-wal", 0),
    Obstacle::Mode("test.db-shm", 0o400),
    Obstacle::Mode("", 0o500),
    Obstacle::Mode("", 0),
    Obstacle::QueryOnly,
];

/// Permissions do not apply to root. In that case, runs the test again as `nobody`, and returns `true`.
fn has_run_as_nobody(test: &str) -> bool {
    if tempfile::tempfile().unwrap().metadata().unwrap().uid() != 0 {
        return false;
    }
    let mut again = Command::new("/proc/self/exe");
    let output = again
        .uid(65_534)
        .gid(65_534)
        .current_dir("/")
        .args(["--exact", test])
        .output()
        .unwrap();
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && report.contains("1 passed"), "{report}");
    true
}

/// Gives the owner all permissions back when it is dropped.
struct Restricted(PathBuf);

impl Restricted {
    fn new(database: &Database, file: &str, mode: u32) -> Self {
        let path = database.folder.path().join(file);
        fs::set_permissions(&path, Permissions::from_mode(mode)).unwrap();
        Self(path)
    }
}

impl Drop for Restricted {
    fn drop(&mut self) {
        let _ = fs::set_permissions(&self.0, Permissions::from_mode(0o700));
    }
}

async fn consume(broker: &MemoryBroker, inbox: &Inbox<SqliteInbox>) -> Result<()> {
    let consumer = Consumer::new(broker.clone(), inbox.clone()).attempts(1);
    let consumer = consumer.run(async |tx, _| tx.execute_batch("INSERT INTO effects VALUES ('a')"));
    Box::pin(consumer).await.map(drop)
}

#[tokio::test]
async fn consumer_does_not_start_without_a_permission() {
    if has_run_as_nobody("permissions::consumer_does_not_start_without_a_permission") {
        return;
    }
    for obstacle in OBSTACLES {
        let (original, database) = (Database::new(), Database::new());
        let _open = original.inbox().await;
        let mut builder = SqliteInbox::builder();
        let _restricted = match obstacle {
            // These files only exist while the database is open, or after a crash.
            Obstacle::Mode(file @ ("test.db-wal" | "test.db-shm"), mode) => {
                for name in ["test.db", "test.db-wal", "test.db-shm"] {
                    fs::copy(original.folder.path().join(name), database.folder.path().join(name)).unwrap();
                }
                Some(Restricted::new(&database, file, mode))
            }
            Obstacle::Mode(file, mode) => {
                drop(database.inbox().await);
                Some(Restricted::new(&database, file, mode))
            }
            Obstacle::QueryOnly => {
                drop(database.inbox().await);
                builder = builder.on_connect(|connection| connection.execute_batch("PRAGMA query_only = ON"));
                None
            }
        };
        let error = match builder.open(database.path()).await {
            Ok(store) => {
                let health = store.check().await.unwrap();
                assert!(
                    !health.is_healthy() && health.to_string().contains("writable"),
                    "{obstacle:?}: {health}"
                );
                consume(&MemoryBroker::new(), &Inbox::new(store, "group").unwrap())
                    .await
                    .unwrap_err()
            }
            Err(error) => error,
        };
        let advice = match error.kind() {
            ErrorKind::Denied => "writable",
            _ => "permissions",
        };
        assert!(error.to_string().contains(advice), "{obstacle:?}: {error}");
    }
}

#[tokio::test]
async fn running_consumer_continues_or_waits_for_the_repair() {
    if has_run_as_nobody("permissions::running_consumer_continues_or_waits_for_the_repair") {
        return;
    }
    let recorder = PrometheusBuilder::new().build_recorder();
    let _recording = metrics::set_default_local_recorder(&recorder);
    let is_up = |line: &str| line.starts_with("inbox_outages") && !line.ends_with(" 0");
    let is_waiting = || recorder.handle().render().lines().any(is_up);
    for obstacle in OBSTACLES {
        let Obstacle::Mode(file, mode) = obstacle else { continue };
        let (database, broker) = (Database::new(), MemoryBroker::new());
        let inbox = database.inbox().await;
        let is_done = || broker.unacknowledged() == 0;
        let work = async {
            broker.publish("orders", "before", "");
            WAIT.until(&format!("{obstacle:?}: the consumer works"), is_done).await;
            let restricted = Restricted::new(&database, file, mode);
            broker.publish("orders", "during", "");
            // Open files stay usable, but the store must be able to see that they are still in place.
            let is_outage = obstacle == Obstacle::Mode("", 0);
            WAIT.until(&format!("{obstacle:?}: it goes on or waits"), || {
                if is_outage { is_waiting() } else { is_done() }
            })
            .await;
            let health = inbox.store().check().await.unwrap();
            assert_eq!(health.is_healthy(), !is_outage, "{obstacle:?}: {health}");
            drop(restricted);
            WAIT.until(&format!("{obstacle:?}: it continues"), || is_done() && !is_waiting())
                .await;
            assert_eq!(database.effects("a"), 2, "{obstacle:?}");
        };
        tokio::select! {
            ended = consume(&broker, &inbox) => panic!("{obstacle:?}: {ended:?}"),
            () = work => {}
        }
    }
}
