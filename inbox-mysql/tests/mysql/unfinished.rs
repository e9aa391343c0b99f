//! A handler commits, and then its process or its connection dies. No message may be lost or repeated.

use std::process::{Child, Command, Stdio};
use std::time::Duration;

use futures_util::FutureExt;
use inbox_consumer::Consumer;
use inbox_core::{
    BoxError, Delivery, EarlyEnd, Inbox, NewMessage, Outcome, PendingState, Purge, Result, Transactions, Upkeep,
};
use inbox_mysql::{MySqlInbox, MySqlTx, sqlx};
use inbox_test_support::{OneMessage, eventually};
use sqlx::{ConnectOptions, raw_sql};
use tokio::sync::{Notify, oneshot};

use crate::consumer::{broker, dead_letters, is_done};
use crate::database::{Database, assert_nothing_to_fix, id, ids, pool, process, write_effect};
use crate::messages::{HOUR, park, waiting};

const BATCH: usize = 50;

/// The message whose handler commits.
const TENTH: &str = "9";

const COMMIT_AND_DISCONNECT: &str = "COMMIT; KILL CONNECTION_ID()";

/// The URL of the database, if this process is the one that a test kills.
const VICTIM: &str = "INBOX_TEST_VICTIM_URL";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Source {
    Broker,
    Store,
}

impl Source {
    async fn prepare(self) -> (Database, Inbox<MySqlInbox>) {
        let database = Database::new(3).await;
        let inbox = database.inbox().await;
        let mut tx = inbox.store().begin().await.unwrap();
        for number in self.delivered()..BATCH {
            let message = NewMessage::new(number.to_string(), number.to_string()).unwrap();
            let _ = inbox.enqueue(&mut tx, message).await.unwrap();
        }
        inbox.store().commit(tx).await.unwrap();
        (database, inbox)
    }

    /// Returns how many messages the broker delivers.
    fn delivered(self) -> usize {
        if self == Self::Broker { BATCH } else { 0 }
    }

    /// Consumes all messages. The handler runs `sql` after the effect of the tenth one.
    async fn consume(self, inbox: &Inbox<MySqlInbox>, sql: &'static str) {
        let broker = broker(self.delivered());
        // After a handler's commit, the work can look done although it is not. So the consumer finishes its batch.
        while !is_done(&broker, 0, inbox).await {
            let (stop, stopped) = oneshot::channel();
            let consumer = Consumer::new(broker.clone(), inbox.clone()).batch(BATCH);
            let consumer = consumer.until(stopped.map(drop)).run(async |tx, message| {
                write_effect(tx, &message.original_id).await?;
                if message.original_id == TENTH {
                    raw_sql(sql).execute(&mut **tx).await?;
                }
                Ok::<_, sqlx::Error>(())
            });
            let watch = async {
                eventually("the work is done", async || is_done(&broker, 0, inbox).await).await;
                let _ = stop.send(());
            };
            tokio::join!(Box::pin(consumer), watch).0.unwrap();
        }
    }
}

struct Victim(Child);

impl Drop for Victim {
    fn drop(&mut self) {
        let _ = (self.0.kill(), self.0.wait());
    }
}

async fn witnesses(database: &Database) -> i64 {
    database
        .number("SELECT COUNT(*) FROM inbox_events WHERE consumer_group = 'inbox.internal'")
        .await
}

async fn purge_everything(inbox: &Inbox<MySqlInbox>) {
    inbox.purge_with(Purge::everything(), drop).await.unwrap();
}

async fn effects(database: &Database, name: &str) -> i64 {
    database
        .number(&format!("SELECT COUNT(*) FROM effects WHERE id = '{name}'"))
        .await
}

/// Each message must have one effect, or be a dead letter that says that it may have one.
async fn assert_nothing_is_lost(database: &Database, inbox: &Inbox<MySqlInbox>) {
    assert!(dead_letters(inbox).await.contains(&TENTH.to_owned()));
    for name in (0..BATCH).map(|number| number.to_string()) {
        let effects = effects(database, &name).await;
        match inbox.find_pending(id(&name)).await.unwrap() {
            Some(dead) => {
                assert!(dead.may_have_effects() && effects <= 1, "{effects} effects: {dead:?}");
                assert_eq!(dead.message.payload, name.as_bytes());
            }
            None => assert_eq!(effects, 1, "message {name}"),
        }
    }
    assert_nothing_to_fix(&inbox.store().check().await.unwrap());
}

/// Runs the test with this name again in another process, which only consumes. Kills it after the handler's commit.
async fn kill_after_the_commit(test: &str, source: Source) {
    if let Ok(url) = std::env::var(VICTIM) {
        let store = MySqlInbox::new(pool(url.parse().unwrap(), 3).await);
        let inbox = Inbox::new(store, "billing").unwrap();
        return source.consume(&inbox, "COMMIT; DO SLEEP(60)").await;
    }
    let (database, inbox) = source.prepare().await;
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", &format!("unfinished::{test}")]);
    command.env(VICTIM, database.options().to_url_lossy().as_str());
    let victim = Victim(command.stdout(Stdio::null()).spawn().unwrap());
    eventually("the handler commits", async || effects(&database, TENTH).await == 1).await;
    drop(victim);

    source.consume(&inbox, "DO 0").await;
    assert_nothing_is_lost(&database, &inbox).await;
    // An operator retries those without an effect. After that, all are duplicates.
    for name in dead_letters(&inbox).await {
        if effects(&database, &name).await == 0 {
            assert!(inbox.store().retry(&inbox.key(id(&name))).await.unwrap());
        }
    }
    source.consume(&inbox, "DO 0").await;
    let dead = dead_letters(&inbox).await;
    Source::Broker.consume(&inbox, "DO 0").await;
    assert_eq!(dead_letters(&inbox).await, dead);
    assert_eq!(database.counts().await.1, 50);
    assert_eq!(database.number("SELECT COUNT(DISTINCT id) FROM effects").await, 50);
    if source == Source::Store {
        purge_everything(&inbox).await;
    }
    assert_eq!(witnesses(&database).await, 0);
}

#[tokio::test]
async fn killed_process_loses_no_message_of_the_broker() {
    kill_after_the_commit("killed_process_loses_no_message_of_the_broker", Source::Broker).await;
}

#[tokio::test]
async fn killed_process_loses_no_message_of_the_store() {
    kill_after_the_commit("killed_process_loses_no_message_of_the_store", Source::Store).await;
}

#[tokio::test]
async fn consumer_that_loses_its_connection_loses_no_message() {
    for source in [Source::Broker, Source::Store] {
        let (database, inbox) = source.prepare().await;
        source.consume(&inbox, COMMIT_AND_DISCONNECT).await;
        assert_nothing_is_lost(&database, &inbox).await;
    }
}

#[tokio::test]
async fn messages_that_a_surviving_consumer_finishes_leave_no_trace() {
    for source in [Source::Broker, Source::Store] {
        for (sql, dead) in [("COMMIT", &[][..]), ("COMMIT; SELECT * FROM missing", &[TENTH])] {
            let (database, inbox) = source.prepare().await;
            source.consume(&inbox, sql).await;
            Source::Broker.consume(&inbox, "DO 0").await;
            assert_eq!(dead_letters(&inbox).await, dead, "{source:?}, {sql}");
            assert_eq!(database.counts().await, (50, 50), "{source:?}, {sql}");
        }
    }
}

#[tokio::test]
async fn message_that_an_operator_retries_before_the_handler_returns_runs_once() {
    let last = (BATCH - 1).to_string();
    for source in [Source::Broker, Source::Store] {
        let (database, inbox) = source.prepare().await;
        let other = Inbox::new(MySqlInbox::new(pool(database.options(), 3).await), "billing").unwrap();
        let has_committed = Notify::new();
        let has_retried = Notify::new();
        let consumer = Consumer::new(broker(source.delivered()), inbox.clone()).batch(BATCH);
        let consumer = consumer.shutdown_timeout(HOUR);
        let (stop, stopped) = oneshot::channel();
        let slow = consumer.until(stopped.map(drop)).run(async |tx, message| {
            write_effect(tx, &message.original_id).await?;
            if message.original_id == TENTH {
                raw_sql("COMMIT").execute(&mut **tx).await?;
                has_committed.notify_one();
                has_retried.notified().await;
                return Err::<(), BoxError>("and then fails".into());
            }
            Ok(())
        });
        let operate = async {
            has_committed.notified().await;
            // Otherwise, it could take the retried message itself, and hold it behind its handler.
            stop.send(()).unwrap();
            source.consume(&other, "DO 0").await;
            assert!(other.store().retry(&other.key(id(&last))).await.unwrap());
            source.consume(&other, "DO 0").await;
            assert_eq!(effects(&database, &last).await, 1);
            has_retried.notify_one();
        };
        tokio::join!(Box::pin(slow), Box::pin(operate)).0.unwrap();
        source.consume(&inbox, "DO 0").await;
        assert_eq!(effects(&database, &last).await, 1, "{source:?}");
        assert_nothing_is_lost(&database, &inbox).await;
    }
}

fn is_unfinished<T>(result: Result<T>) -> bool {
    result.is_err_and(|error| error.may_have_effects())
}

#[tokio::test]
async fn calls_that_lose_their_connection_never_report_a_duplicate() {
    let database = Database::new(3).await;
    let inbox = database.inbox().await;
    let die = async |tx: &mut MySqlTx| raw_sql(COMMIT_AND_DISCONNECT).execute(&mut **tx).await.map(drop);
    let leased = async || {
        let work = async |_| Ok::<_, BoxError>(());
        inbox
            .process_leased(id("leased"), HOUR, work, async |tx, ()| die(tx).await)
            .await
    };
    assert_eq!(process(&inbox, "mixed1").await.unwrap(), Outcome::Processed(()));
    // The first calls repeat their transaction. The second ones are redeliveries.
    for round in 0..2 {
        assert!(is_unfinished(inbox.process(id("single"), die).await));
        let outcome = leased().await;
        assert!(round == 0 && matches!(outcome, Ok(Outcome::InFlight(_))) || is_unfinished(outcome));
        for (name, expected) in [("new", [true; 3]), ("mixed", [true, false, true])] {
            let batch = ids(name, 3);
            let outcomes = inbox.process_batch(&batch, |delivery| *delivery, async |tx, _| die(tx).await);
            let unfinished: Vec<bool> = outcomes.await.into_iter().map(is_unfinished).collect();
            assert_eq!(unfinished, expected, "{name}");
        }
    }
    let mut tx = database.pool.begin().await.unwrap();
    assert!(is_unfinished(inbox.is_duplicate(&mut tx, id("single")).await));
}

/// Claims messages one by one, and commits as a handler. Nobody parks them, as if the process had died.
pub(crate) async fn abandon(inbox: &Inbox<MySqlInbox>, deliveries: &[Delivery]) {
    let mut tx = inbox.store().begin().await.unwrap();
    for delivery in deliveries {
        assert!(inbox.try_claim(&mut tx, *delivery).await.unwrap().is_new());
    }
    // Its own witnesses mean nothing to a transaction.
    let mut savepoint = sqlx::Acquire::begin(&mut *tx).await.unwrap();
    assert!(inbox.is_duplicate(&mut savepoint, deliveries[0]).await.unwrap());
    savepoint.commit().await.unwrap();
    raw_sql("COMMIT").execute(&mut *tx).await.unwrap();
    let error = inbox.store().rollback(tx).await.unwrap_err();
    assert_eq!(error.early_end(), Some(EarlyEnd::PartlyCommitted));
}

#[tokio::test]
async fn messages_are_unfinished_until_they_are_parked_forgotten_or_purged() {
    let database = Database::new(2).await;
    let inbox = database.inbox().await;
    abandon(&inbox, &ids("a", 3)).await;
    inbox.purge(HOUR).await.unwrap();
    let health = inbox.store().check().await.unwrap();
    let report = health.to_string();
    assert!(
        health.is_healthy() && report.contains("unfinished messages (3)"),
        "{report}"
    );
    assert!(report.contains(&id("a1").as_uuid().to_string()), "{report}");
    for name in ["a0", "a1", "a2"] {
        assert!(is_unfinished(process(&inbox, name).await));
    }

    let mut dead = waiting("a0", "");
    dead.state = PendingState::Dead;
    park(&inbox, &[dead], Duration::ZERO).await;
    assert!(matches!(process(&inbox, "a0").await, Ok(Outcome::Duplicate(_))));
    assert!(inbox.forget(id("a1")).await.unwrap());
    assert_eq!(process(&inbox, "a1").await.unwrap(), Outcome::Processed(()));
    assert!(matches!(process(&inbox, "a1").await, Ok(Outcome::Duplicate(_))));
    assert!(is_unfinished(process(&inbox, "a2").await));
    assert_eq!(witnesses(&database).await, 1);
    purge_everything(&inbox).await;
    assert_eq!(witnesses(&database).await, 0);
}

#[tokio::test]
async fn other_records_of_the_same_moment_are_duplicates() {
    let database = Database::new(1).await;
    let (other, inbox) = (database.observer().await, database.inbox().await);
    let billing = other.inbox().await;
    let shipping = Inbox::new(billing.store().clone(), "shipping").unwrap();
    for database in [&database, &other] {
        database.run("SET timestamp = 1700000000").await;
    }
    abandon(&inbox, &ids("a", 1)).await;
    for (inbox, name) in [(&billing, "b"), (&shipping, "a0")] {
        assert_eq!(process(inbox, name).await.unwrap(), Outcome::Processed(()));
        assert!(matches!(process(inbox, name).await, Ok(Outcome::Duplicate(_))));
    }
    assert!(is_unfinished(process(&billing, "a0").await));
    assert_eq!(
        other
            .number("SELECT COUNT(DISTINCT processed_at) FROM inbox_events")
            .await,
        1
    );
}

#[tokio::test]
async fn check_says_if_witnesses_cannot_list_their_messages() {
    let database = Database::new(2).await;
    database.inbox().await;
    database.run("ALTER TABLE inbox_events DROP answer").await;
    let inbox = database.inbox().await;
    assert!(
        inbox
            .store()
            .check()
            .await
            .unwrap()
            .to_string()
            .contains("ADD COLUMN answer")
    );
    assert_eq!(process(&inbox, "a").await.unwrap(), Outcome::Processed(()));
    assert!(matches!(process(&inbox, "a").await, Ok(Outcome::Duplicate(_))));
    // Older programs leave the same witness.
    let _ = inbox
        .process(id("b"), async |tx| {
            raw_sql(COMMIT_AND_DISCONNECT).execute(&mut **tx).await
        })
        .await;
    let report = inbox.store().check().await.unwrap().to_string();
    assert!(report.contains("were never completed"), "{report}");
    purge_everything(&inbox).await;
    assert_eq!(witnesses(&database).await, 0);
}
