//! The triggers from the guide's Citus page, on plain PostgreSQL. The application's role does not own the tables.

use std::time::Duration;

use inbox_consumer::Consumer;
use inbox_core::{ErrorKind, Inbox, Outcome, Upkeep};

use crate::consumer::{broker, finished, run_during};
use crate::database::{Database, Store, id, process, store_for_batches, write_effect};
use crate::support::driver::{Driver, Sqlx};
use crate::support::two_phase::recipe_without_citus;

/// Notes the transaction of each effect, and of each `DELETE` that the triggers run.
const OBSERVE: &str = "
    ALTER TABLE effects ADD xid bigint DEFAULT txid_current();
    CREATE TABLE deletes (xid bigint DEFAULT txid_current());
    CREATE FUNCTION note_delete() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER
        AS 'BEGIN INSERT INTO deletes DEFAULT VALUES; RETURN NULL; END';
    CREATE TRIGGER note_delete BEFORE DELETE ON inbox_two_phase EXECUTE FUNCTION note_delete()";

async fn with_triggers() -> (Database, Inbox<Store>) {
    let database = Database::new(1).await;
    let url = database.application().await;
    let recipe = recipe_without_citus(&database.schema, &database.schema);
    database.run(&format!("{recipe}; {OBSERVE}")).await;
    let pool = <Sqlx as Driver>::connect(&url, &[database.search_path()], 3).await;
    (
        database,
        Inbox::new(store_for_batches(pool.unwrap()), "billing").unwrap(),
    )
}

async fn assert_each_effect_committed_with_a_trigger(database: &Database, effects: i64) {
    assert_eq!(database.counts().await, (effects, effects));
    let with_trigger = "SELECT count(*) FROM effects WHERE xid IN (SELECT xid FROM deletes)";
    assert_eq!(database.number(with_trigger).await, effects);
}

#[tokio::test]
async fn role_that_does_not_own_the_tables_needs_only_the_grant() {
    let (database, inbox) = with_triggers().await;
    assert_eq!(inbox.store().check().await.unwrap().to_string(), "healthy");
    assert_eq!(process(&inbox, "a").await.unwrap(), Outcome::Processed(()));
    assert!(process(&inbox, "a").await.unwrap().may_acknowledge());
    assert_eq!(database.counts().await, (1, 1));

    let revoke = format!("REVOKE DELETE ON inbox_two_phase FROM {}", database.schema);
    database.run(&revoke).await;
    let error = process(&inbox, "b").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Denied, "{error}");
    assert!(error.to_string().contains("inbox_two_phase"), "{error}");
}

#[tokio::test]
async fn single_messages_fire_a_trigger() {
    let (database, inbox) = with_triggers().await;
    let broker = broker(5);
    let consumer = Consumer::new(broker.clone(), inbox.clone()).batch(1);
    let consumer = consumer.run(async |tx, message| write_effect(tx, &message.original_id).await);
    run_during(consumer, finished(&broker, &database)).await;
    assert_eq!(process(&inbox, "direct").await.unwrap(), Outcome::Processed(()));
    assert_each_effect_committed_with_a_trigger(&database, 6).await;
}

#[tokio::test]
async fn batches_fire_a_trigger() {
    let (database, inbox) = with_triggers().await;
    let broker = broker(10);
    let consumer = Consumer::new(broker.clone(), inbox).batch(5);
    let consumer = consumer.run(async |tx, message| write_effect(tx, &message.original_id).await);
    run_during(consumer, finished(&broker, &database)).await;
    assert_each_effect_committed_with_a_trigger(&database, 10).await;
    assert!(database.number("SELECT count(DISTINCT xid) FROM effects").await < 10);
}

#[tokio::test]
async fn retries_fire_a_trigger() {
    for batch in [1, 3] {
        let (database, inbox) = with_triggers().await;
        let (broker, backoff) = (broker(3), Duration::from_millis(10));
        let consumer = Consumer::new(broker.clone(), inbox)
            .batch(batch)
            .backoff(backoff, backoff);
        let consumer = consumer.run(async |tx, message| match message.attempt {
            1 => Err(sqlx::Error::RowNotFound),
            _ => write_effect(tx, &message.original_id).await,
        });
        run_during(consumer, finished(&broker, &database)).await;
        assert_each_effect_committed_with_a_trigger(&database, 3).await;
    }
}

#[tokio::test]
async fn leased_messages_fire_a_trigger() {
    let (database, inbox) = with_triggers().await;
    let (broker, lease) = (broker(3), Duration::from_mins(1));
    let consumer = Consumer::new(broker.clone(), inbox.clone()).prepare(async |_| Ok::<_, sqlx::Error>(()));
    let consumer = consumer.leased(lease);
    let consumer = consumer.run(async |tx, message, ()| write_effect(tx, &message.original_id).await);
    run_during(consumer, finished(&broker, &database)).await;
    let work = async |_| Ok::<_, sqlx::Error>(());
    let direct = inbox.process_leased(id("direct"), lease, work, async |tx, ()| {
        write_effect(tx, "direct").await
    });
    assert_eq!(direct.await.unwrap(), Outcome::Processed(()));
    assert_each_effect_committed_with_a_trigger(&database, 4).await;
}

#[cfg(feature = "http")]
#[tokio::test]
async fn http_requests_fire_a_trigger() {
    use axum::body::Body;
    use axum::extract::Request;
    use axum::routing::post;
    use inbox_http::{IdempotencyLayer, Tx};
    use tower_service::Service;

    let (database, inbox) = with_triggers().await;
    let handler = async |mut tx: Tx<Store>| write_effect(&mut tx, "order").await.unwrap();
    let mut app = axum::Router::new()
        .route("/orders", post(handler))
        .layer(IdempotencyLayer::single_caller(inbox));
    for key in ["first", "second", "first"] {
        let request = Request::post("/orders").header("idempotency-key", key);
        let response = app.call(request.body(Body::empty()).unwrap()).await.unwrap();
        assert_eq!(response.status(), 200);
    }
    assert_each_effect_committed_with_a_trigger(&database, 2).await;
}
