//! A consumer with its defaults, where records cannot have a fingerprint.

use inbox_consumer::{Consumer, MemoryBroker};
use inbox_core::Inbox;
use inbox_test_support::Logs;

use crate::consumer::{dead_letters, finished, run_during};
use crate::database::{Database, Store, for_batches, pool, store_for_batches, write_effect};

async fn assert_works_and_warns(database: &Database, inbox: Inbox<Store>) {
    let (warnings, _collecting) = Logs::warnings();
    let broker = MemoryBroker::new();
    for (id, payload) in [("1", "placed"), ("1", "paid"), ("null", "placed"), ("null", "paid")] {
        broker.publish("orders", id, payload);
    }
    let consumer = Consumer::new(broker.clone(), inbox.clone()).batch(3);
    let run = consumer.run(async |tx, message| write_effect(tx, &message.original_id).await);
    run_during(run, finished(&broker, database)).await;
    assert_eq!(database.counts().await, (2, 2));
    assert!(dead_letters(&inbox).await.is_empty());
    assert_eq!(warnings.count("code=fingerprints_disabled"), 1);
    assert_eq!(warnings.count("code=duplicate_placeholder_id"), 1);
}

#[tokio::test]
async fn table_without_the_column() {
    let database = Database::new(3).await;
    let of_nats_outbox = "CREATE TABLE inbox_events (id bigserial PRIMARY KEY, event_id uuid NOT NULL, \
                          consumer_group text NOT NULL, processed_at timestamptz NOT NULL DEFAULT now(), \
                          UNIQUE (event_id, consumer_group))";
    database.run(of_nats_outbox).await;
    assert_works_and_warns(&database, database.inbox_with(for_batches).await).await;
}

#[tokio::test]
async fn role_that_may_not_write_the_column() {
    let database = Database::new(3).await;
    database.inbox().await;
    let schema = &database.schema;
    let role = format!("r_{schema}");
    let grants = format!(
        "CREATE ROLE {role} LOGIN; GRANT USAGE ON SCHEMA {schema} TO {role};
         GRANT ALL ON ALL TABLES IN SCHEMA {schema} TO {role}; REVOKE INSERT ON inbox_events FROM {role};
         GRANT INSERT (event_id, consumer_group) ON inbox_events TO {role}"
    );
    database.run(&grants).await;
    let store = store_for_batches(pool(database.options().username(&role), 3).await);
    assert_works_and_warns(&database, Inbox::new(store, "billing").unwrap()).await;
    database.run(&format!("DROP OWNED BY {role}; DROP ROLE {role}")).await;
}
