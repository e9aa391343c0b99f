//! Which dequeues wait for the WAL flush. A deferred trigger records the setting with which each lease commits.

use inbox_consumer::{Consumer, MemoryBroker, Outbox};
use inbox_core::{BoxError, Inbox, NewMessage, Transactions};
use inbox_test_support::eventually;

use crate::consumer::run_during;
use crate::database::{Database, Store, write_effect};

const RECORD_SETTING: &str = "\
CREATE TABLE lease_commits (is_flushed boolean);
CREATE FUNCTION record_setting() RETURNS trigger LANGUAGE plpgsql SET search_path FROM CURRENT AS $$ BEGIN
    INSERT INTO lease_commits VALUES (current_setting('synchronous_commit') <> 'off');
    RETURN NULL;
END $$;
CREATE CONSTRAINT TRIGGER record_setting AFTER UPDATE ON inbox_pending INITIALLY DEFERRED
    FOR EACH ROW WHEN (OLD.state = 'waiting' AND NEW.state = 'running') EXECUTE FUNCTION record_setting()";

fn message() -> NewMessage {
    NewMessage::new("order-1", "").unwrap().subject("orders")
}

async fn open() -> (Database, Inbox<Store>) {
    let database = Database::new(4).await;
    let inbox = database.inbox().await;
    database.run(RECORD_SETTING).await;
    (database, inbox)
}

async fn with_job() -> (Database, Inbox<Store>) {
    let (database, inbox) = open().await;
    let mut tx = inbox.store().begin().await.unwrap();
    inbox.enqueue(&mut tx, message()).await.unwrap();
    inbox.store().commit(tx).await.unwrap();
    (database, inbox)
}

/// Runs `consumer` until it has finished the only message, and returns whether that message's lease was flushed.
async fn is_flushed(database: &Database, consumer: impl Future) -> bool {
    let is_done = async || database.number("SELECT count(*) FROM inbox_pending").await == 0;
    run_during(consumer, eventually("the message is finished", is_done)).await;
    assert_eq!(database.number("SELECT count(*) FROM lease_commits").await, 1);
    let flushed = "SELECT count(*) FROM lease_commits WHERE is_flushed";
    database.number(flushed).await == 1
}

#[tokio::test]
async fn handler_starts_without_the_flush_and_commits_with_it() {
    let (database, inbox) = with_job().await;
    let consumer = Consumer::from_store(inbox).run(async |tx, _| {
        let setting = sqlx::query_scalar("SHOW synchronous_commit");
        let setting: String = setting.fetch_one(&mut **tx).await?;
        write_effect(tx, &setting).await
    });
    assert!(!is_flushed(&database, consumer).await);
    assert_eq!(database.number("SELECT count(*) FROM effects WHERE id = 'on'").await, 1);
}

/// A trigger undoes the first lease, as if the server had lost that lease in a crash.
#[tokio::test]
async fn consumer_that_has_lost_a_lease_waits_for_the_flush() {
    const LOSE_FIRST_LEASE: &str = "\
CREATE FUNCTION lose_lease() RETURNS trigger LANGUAGE plpgsql SET search_path FROM CURRENT AS $$ BEGIN
    UPDATE inbox_pending SET state = 'waiting', token = 0, available_at = now() + interval '1 hour'
    WHERE (SELECT count(*) FROM lease_commits) = 1;
    RETURN NULL;
END $$;
CREATE TRIGGER lose_lease AFTER INSERT ON lease_commits EXECUTE FUNCTION lose_lease()";
    let (database, inbox) = with_job().await;
    database.run(LOSE_FIRST_LEASE).await;
    let consumer = Consumer::from_store(inbox);
    let counts = consumer.counts();
    let script = async {
        eventually("the lease is lost", async || counts.get().lost_leases == 1).await;
        database.run("UPDATE inbox_pending SET available_at = now()").await;
        eventually("the job is finished", async || database.counts().await == (1, 1)).await;
    };
    run_during(consumer.run(async |tx, _| write_effect(tx, "").await), script).await;
    let flushed = "SELECT count(*) FROM lease_commits WHERE is_flushed";
    assert_eq!(database.number(flushed).await, 1);
}

#[tokio::test]
async fn step_starts_after_the_flush() {
    let (database, inbox) = with_job().await;
    let consumer = Consumer::from_store(inbox).prepare(async |_| Ok::<_, BoxError>(()));
    let consumer = consumer.run(async |tx, _, &()| write_effect(tx, "").await);
    assert!(is_flushed(&database, consumer).await);
}

#[tokio::test]
async fn relay_publishes_after_the_flush() {
    let (database, inbox) = open().await;
    let outbox = Outbox::new(&inbox).unwrap();
    let mut tx = inbox.store().begin().await.unwrap();
    outbox.send(&mut tx, message()).await.unwrap();
    inbox.store().commit(tx).await.unwrap();
    assert!(is_flushed(&database, outbox.relay(MemoryBroker::new()).run()).await);
}
