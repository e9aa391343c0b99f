//! Statements that do not end. They block their thread, so a timer cannot cancel them.

use std::time::Duration;

use inbox_consumer::{Consumer, MemoryBroker};
use inbox_core::Transactions;

use crate::{Database, id};

const NUMBERS: &str = "WITH RECURSIVE numbers (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers)";
const LIMIT: Duration = Duration::from_millis(200);

#[tokio::test]
async fn endless_statement_stops_at_the_time_limit() {
    let database = Database::new();
    let inbox = database.inbox().await.with_time_limit(LIMIT);
    let endless = format!("{NUMBERS} SELECT max(n) FROM numbers");
    inbox
        .process(id("a"), async |tx| tx.execute_batch(&endless))
        .await
        .unwrap_err();
    let outcomes = inbox
        .process_batch(&[id("a")], |id| *id, async |tx, _| tx.execute_batch(&endless))
        .await;
    assert!(outcomes[0].is_err());

    // The limit has ended with its transaction.
    let tx = inbox.store().begin().await.unwrap();
    let long = format!("{NUMBERS} SELECT n FROM numbers WHERE n = 10000");
    tx.query_row(&long, [], |_| Ok(())).unwrap();
}

#[tokio::test]
async fn endless_statement_does_not_hold_up_its_batch() {
    let database = Database::new();
    let (inbox, broker) = (
        database.inbox().await,
        MemoryBroker::with_ack_deadline(Duration::from_secs(3600)),
    );
    for number in 0..10 {
        broker.publish("orders", &number.to_string(), "");
    }
    let consumer = Consumer::new(broker.clone(), inbox.clone())
        .batch(10)
        .attempts(1)
        .handler_timeout(LIMIT);
    let consumer = consumer.run(async |tx, message| match message.original_id.as_str() {
        "4" => tx.execute_batch(&format!("{NUMBERS} INSERT INTO effects SELECT max(n) FROM numbers")),
        _ => tx.execute_batch("INSERT INTO effects VALUES ('good')"),
    });
    let acknowledged = async {
        while broker.unacknowledged() > 0 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::select! {
        ended = Box::pin(consumer) => panic!("{ended:?}"),
        done = tokio::time::timeout(Duration::from_secs(60), acknowledged) => done.unwrap(),
    }
    assert_eq!(database.effects("good"), 9);
    assert_eq!(inbox.count_pending().await.unwrap().dead, 1);
}
