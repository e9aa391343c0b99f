//! Tests with consumer processes that end again and again.

use std::collections::BTreeSet;
use std::os::unix::process::ExitStatusExt;
use std::time::Duration;

use inbox::postgres::PostgresInbox;
use inbox::postgres::sqlx::{PgPool, query_scalar, raw_sql};
use inbox::{Inbox, MessageId, PendingMessage, PendingState};
use inbox_system_tests::program::capture;
use inbox_test_servers::{Postgres, Stop};
use inbox_test_support::Wait;
use tokio::time::sleep;

use super::orders::Orders;
use super::worker::{GROUP, Worker};

const WAIT: Wait = Wait::seconds(300).every_millis(50);

pub(crate) async fn message_that_kills_its_process_becomes_a_dead_letter(new: fn() -> Orders) {
    let (orders, database) = (new().with_sample().await, Database::start().await);
    let mut ids = sample_ids();
    let killer = ids[45].clone();
    ids.retain(|id| *id != killer);

    let start = || Worker::start(&orders, &database.server.url(), Some(&killer));
    let mut worker = start();
    WAIT.eventually("all messages", async || {
        if let Some(status) = worker.status() {
            assert!(status.signal().is_some(), "{status}");
            database.expire_leases().await;
            worker = start();
        }
        database.is_finished().await
    })
    .await;
    worker.shut_down();

    let dead = database.dead_letters().await;
    assert_eq!(dead.len(), 1, "{dead:?}");
    assert_eq!(dead[0].message.original_id, killer);
    assert!(dead[0].error.contains("may have crashed"), "{dead:?}");
    database.assert_one_effect_each(ids).await;
}

pub(crate) async fn thirty_restarts_during_a_database_outage_lose_nothing(new: fn() -> Orders) {
    let (orders, mut database) = (new().with_sample().await, Database::start().await);
    let url = database.server.url();

    // The outage begins while a handler is running.
    let mut lock = database.pool().acquire().await.unwrap().detach();
    raw_sql("BEGIN; LOCK effects").execute(&mut lock).await.unwrap();
    let mut worker = Worker::start(&orders, &url, None);
    WAIT.eventually("a blocked handler", async || {
        database
            .ask("SELECT count(*) > 0 FROM pg_locks WHERE NOT granted")
            .await
    })
    .await;
    database.server.stop(Stop::Immediate);

    for restart in 0..30 {
        // Time to fetch messages, which the consumer should not do.
        sleep(Duration::from_millis(200)).await;
        assert_eq!(worker.status(), None);
        match restart % 3 {
            0 => worker.shut_down(),
            _ => drop(worker),
        }
        worker = Worker::start(&orders, &url, None);
    }
    database.server.start_again();
    WAIT.eventually("all messages", async || database.is_finished().await)
        .await;
    worker.shut_down();

    assert_eq!(database.dead_letters().await.len(), 0);
    database.assert_one_effect_each(sample_ids()).await;
}

/// Returns the id of each delivery.
fn sample_ids() -> Vec<String> {
    let id = |line| {
        let delivery: serde_json::Value = serde_json::from_str(line).unwrap();
        delivery["headers"]["Nats-Msg-Id"].as_str().unwrap().to_owned()
    };
    std::fs::read_to_string(capture()).unwrap().lines().map(id).collect()
}

struct Database {
    inbox: Inbox<PostgresInbox>,
    server: Postgres,
    /// The ids of the sample, as they are in the records.
    sample: Vec<String>,
}

impl Database {
    async fn start() -> Self {
        let server = Postgres::start();
        let pool = PgPool::connect(&server.url()).await.unwrap();
        raw_sql("CREATE TABLE effects (id text)").execute(&pool).await.unwrap();
        let inbox = Inbox::new(PostgresInbox::new(pool), GROUP).unwrap();
        inbox.setup().await.unwrap();
        let sample = sample_ids()
            .iter()
            .map(|id| MessageId::new(id).unwrap().as_uuid().to_string())
            .collect();
        Self { inbox, server, sample }
    }

    fn pool(&self) -> &PgPool {
        self.inbox.store().pool()
    }

    async fn ask(&self, question: &'static str) -> bool {
        query_scalar(question).fetch_one(self.pool()).await.unwrap()
    }

    /// Counts only the records of the sample, because consumers also write canaries.
    async fn is_finished(&self) -> bool {
        let question = "SELECT count(*) = 400 AND NOT EXISTS (SELECT FROM inbox_pending WHERE state <> 'dead')
                        FROM inbox_events WHERE event_id = ANY ($1::uuid[])";
        query_scalar(question)
            .bind(&self.sample)
            .fetch_one(self.pool())
            .await
            .unwrap()
    }

    /// Saves the wait for the leases of a killed process.
    async fn expire_leases(&self) {
        let expire = raw_sql("UPDATE inbox_pending SET available_at = now() WHERE state = 'running'");
        expire.execute(self.pool()).await.unwrap();
    }

    async fn dead_letters(&self) -> Vec<PendingMessage> {
        self.inbox.list_pending(PendingState::Dead, None, 100).await.unwrap()
    }

    async fn assert_one_effect_each(&self, ids: Vec<String>) {
        let mut effects: Vec<String> = query_scalar("SELECT id FROM effects")
            .fetch_all(self.pool())
            .await
            .unwrap();
        effects.sort();
        assert_eq!(effects, Vec::from_iter(BTreeSet::from_iter(ids)));
    }
}
