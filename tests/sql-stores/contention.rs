//! A consumer whose handler waits for a row in vain.

use std::cell::Cell;
use std::time::Duration;

use inbox_consumer::Consumer;
use inbox_test_support::eventually;

use crate::consumer::{broker, dead_letters, run_during};
use crate::database::sqlx::{self, raw_sql};
use crate::database::{Database, write_effect};

#[tokio::test]
async fn lock_timeouts_in_a_handler_cost_no_attempt() {
    const CHANGE: &str = "UPDATE balances SET cents = cents + 1";
    let database = Database::new(5).await;
    let inbox = database
        .inbox_with(|builder| builder.longest_wait(Duration::from_millis(50)))
        .await;
    database.run("CREATE TABLE balances (cents bigint)").await;
    database.run("INSERT INTO balances VALUES (0)").await;
    let mut holder = database.pool.begin().await.unwrap();
    raw_sql(CHANGE).execute(&mut *holder).await.unwrap();

    let (broker, runs) = (broker(2), Cell::new(0));
    let consumer = Consumer::new(broker.clone(), inbox.clone()).attempts(1);
    let consumer = consumer.run(async |tx, message| {
        if message.original_id == "0" {
            runs.set(runs.get() + 1);
            raw_sql(CHANGE).execute(&mut **tx).await?;
        }
        write_effect(tx, &message.original_id).await?;
        Ok::<_, sqlx::Error>(())
    });
    let work = async {
        let has_waited = async || broker.unacknowledged() == 0 || (broker.unacknowledged() == 1 && runs.get() > 1);
        eventually("the other message has passed the held one", has_waited).await;
        holder.rollback().await.unwrap();
        eventually("both are done", async || broker.unacknowledged() == 0).await;
    };
    run_during(consumer, work).await;
    assert!(dead_letters(&inbox).await.is_empty());
    assert_eq!(database.counts().await, (2, 2));
}
