//! Ordered ids in a group that has run, and with a role that may not read the group's setting.

use inbox_consumer::{Consumer, IdSource};
use inbox_core::{Checkpoints, ErrorKind, Inbox};
use inbox_test_support::Logs;

use crate::consumer::{broker, finished, run_during};
use crate::database::{Database, Store, write_effect};
use crate::support::driver::{Driver, Sqlx};

#[tokio::test]
async fn without_the_checkpoints_ordered_ids_are_refused_and_others_warn() {
    const WARNING: &str = "code=ordered_ids_setting_unreadable";
    let database = Database::new(1).await;
    let pool = <Sqlx as Driver>::connect(&database.application().await, &[], 2).await;
    let inbox = Inbox::new(Store::new(pool.unwrap()), "billing").unwrap();
    let (warnings, _collecting) = Logs::warnings();
    let consume_unordered = async || {
        let broker = broker(1);
        let consumer = Consumer::new(broker.clone(), inbox.clone()).run(async |tx, _| write_effect(tx, "0").await);
        run_during(consumer, finished(&broker, &database)).await;
    };
    consume_unordered().await;
    assert_eq!(warnings.count(WARNING), 0);

    let revoke = format!("REVOKE ALL ON inbox_checkpoints FROM {}", database.schema);
    database.run(&revoke).await;
    consume_unordered().await;
    assert_eq!(warnings.count(WARNING), 1);

    let broker = broker(1).ids(IdSource::header("Message-Id").ordered());
    let consumer = Consumer::new(broker, inbox.clone()).run(async |tx, _| write_effect(tx, "0").await);
    let refusal = Box::pin(consumer).await.unwrap_err();
    assert_eq!(refusal.kind(), ErrorKind::Denied);
    assert!(refusal.to_string().contains("ordered ids need the table"), "{refusal}");
    assert_eq!(database.counts().await, (1, 1));
}

#[tokio::test]
async fn group_with_records_is_refused_also_without_the_index_for_purging() {
    let database = Database::new(1).await;
    let pool = <Sqlx as Driver>::connect(&database.application().await, &[], 2).await;
    let inbox = Inbox::new(Store::new(pool.unwrap()), "billing").unwrap();
    let first = broker(1);
    let consumer = Consumer::new(first.clone(), inbox.clone()).run(async |tx, _| write_effect(tx, "0").await);
    run_during(consumer, finished(&first, &database)).await;

    let new = inbox.for_group("new").unwrap();
    for of_a_new_group in [Ok(false), Err(ErrorKind::Unsupported)] {
        let answer = new.store().has_processed_messages(new.group()).await;
        assert_eq!(answer.map_err(|error| error.kind()), of_a_new_group);
        let broker = broker(1).ids(IdSource::header("Message-Id").ordered());
        let consumer = Consumer::new(broker.clone(), inbox.clone()).until(async move { broker.drained().await });
        let refusal = Box::pin(consumer.run(async |tx, _| write_effect(tx, "0").await))
            .await
            .unwrap_err();
        assert!(refusal.to_string().contains("has run with unordered ids"), "{refusal}");
        database.run("DROP INDEX IF EXISTS inbox_events_purge").await;
    }
    assert_eq!(database.counts().await, (1, 1));
}
