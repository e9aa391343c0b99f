//! Chains of jobs, in which each handler enqueues the next job.

use std::time::{Duration, Instant};

use inbox::postgres::PostgresInbox;
use inbox::{BoxError, Consumer, Inbox, Transactions, Upkeep};
use tokio::sync::Notify;
use tokio::time::sleep;

use crate::consume::from_json;
use crate::driver::order;
use crate::measure::rate;
use crate::{Result, WORKERS};

const JOBS_PER_CHAIN: u32 = 100;

/// Lets the previous chain's last notification arrive.
const TIME_BETWEEN_CHAINS: Duration = Duration::from_millis(100);

/// PostgreSQL is at `DATABASE_URL`. The other stores are temporary.
pub(crate) async fn run(store: &str, chains: u32) -> Result {
    match store {
        "postgres" => measure(PostgresInbox::connect(&std::env::var("DATABASE_URL")?).await?, chains).await,
        #[cfg(feature = "redis")]
        "redis" => {
            let server = inbox_test_servers::Redis::start(&inbox_test_servers::Redis::DURABLE);
            measure(inbox::redis::RedisInbox::builder().connect(server.url()).await?, chains).await
        }
        #[cfg(feature = "sqlite")]
        "sqlite" => {
            let folder = tempfile::tempdir()?;
            let path = folder.path().join("inbox.db");
            measure(inbox::sqlite::SqliteInbox::builder().open(path).await?, chains).await
        }
        _ => Err(format!("unknown store {store:?}, or its feature is disabled").into()),
    }
}

/// Prints each chain's jobs per second, from the first enqueue until the last handler starts.
async fn measure<S: Transactions + Upkeep>(store: S, chains: u32) -> Result {
    let inbox = Inbox::new(store, "billing")?;
    inbox.setup().await?;
    let chain_ended = Notify::new();
    let consumer = Consumer::from_store(inbox.clone()).concurrency(WORKERS);
    let consume = consumer.run(async |tx, message| {
        let next = u32::try_from(from_json(message))? + 1;
        if next % JOBS_PER_CHAIN == 0 {
            chain_ended.notify_one();
        } else {
            inbox.enqueue(tx, order(next)).await?;
        }
        Ok::<_, BoxError>(())
    });
    let start_chains = async {
        for chain in 0..chains {
            sleep(TIME_BETWEEN_CHAINS).await;
            let start = Instant::now();
            let mut tx = inbox.store().begin().await?;
            inbox.enqueue(&mut tx, order(chain * JOBS_PER_CHAIN)).await?;
            inbox.store().commit(tx).await?;
            chain_ended.notified().await;
            println!("rate {}", rate(JOBS_PER_CHAIN, start));
        }
        Ok(())
    };
    tokio::select! {
        result = consume => Err(format!("the consumer stopped early: {result:?}").into()),
        result = start_chains => result,
    }
}
