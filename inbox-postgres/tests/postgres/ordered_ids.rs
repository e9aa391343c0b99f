//! Ordered ids with a role that may not read the group's setting.

use inbox_consumer::{Consumer, IdSource};
use inbox_core::{ErrorKind, Inbox};
use inbox_test_servers::{Warnings, collect_logs};

use crate::consumer::{broker, finished, run_during};
use crate::database::{Database, Store, write_effect};
use crate::support::driver::{Driver, Sqlx};

#[tokio::test]
async fn without_the_checkpoints_ordered_ids_are_refused_and_others_warn() {
    const WARNING: &str = "whether the group uses ordered ids";
    let database = Database::new(1).await;
    let pool = <Sqlx as Driver>::connect(&database.application().await, &[], 2).await;
    let inbox = Inbox::new(Store::new(pool.unwrap()), "billing").unwrap();
    let warnings = Warnings::default();
    let _collecting = collect_logs(warnings.clone());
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
