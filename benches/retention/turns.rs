//! A large table and empty ones take turns on PostgreSQL, with the consumer and with handwritten claims. So all meet the same
//! machine, and the same background work of the server.

use std::time::Instant;

use inbox::postgres::PostgresInbox;
use inbox::uuid::Uuid;

use crate::databases::{Database, Postgres, Table};
use crate::load::Ids;
use crate::{BATCH, EMPTY_RUN, Result, briefly, consume};

const ROUNDS: usize = 7;

pub(crate) async fn compare(ids: Ids, records: u32) -> Result {
    let database = Postgres::start().await?;
    let large = database.create().await?;
    tokio::try_join!(ids.fill(&large.inbox, records / 2), ids.fill(&large.inbox, records / 2))?;

    let (mut ours, mut handwritten) = (Vec::new(), Vec::new());
    for _ in 0..ROUNDS {
        let consumer = async |table: &Table<_>| consume(table, ids, briefly).await;
        ours.push(ratio(&database, &large, consumer).await?);
        handwritten.push(ratio(&database, &large, async |table| by_hand(&database, table, ids).await).await?);
    }
    for (name, mut ratios) in [("consumer", ours), ("by hand", handwritten)] {
        ratios.sort_by(f64::total_cmp);
        println!("{ids:?}, {name}: {:.2}, the median of {ratios:.2?}", ratios[ROUNDS / 2]);
    }
    Ok(())
}

async fn ratio(
    database: &Postgres,
    large: &Table<PostgresInbox>,
    rate: impl AsyncFn(&Table<PostgresInbox>) -> Result<f64>,
) -> Result<f64> {
    let empty = database.create().await?;
    let on_empty = rate(&empty).await?;
    database.remove(empty).await?;
    let on_large = rate(large).await?;
    println!("{on_large:.0}/s against {on_empty:.0}/s");
    Ok(on_large / on_empty)
}

async fn by_hand(database: &Postgres, table: &Table<PostgresInbox>, ids: Ids) -> Result<f64> {
    let began = Instant::now();
    let mut claimed = 0;
    while began.elapsed() < EMPTY_RUN {
        let batch: inbox::Result<Vec<Uuid>> = (0..BATCH).map(|_| ids.next().map(Uuid::from)).collect();
        claimed += database.claim_by_hand(table, batch?).await?;
    }
    Ok(f64::from(u32::try_from(claimed)?) / began.elapsed().as_secs_f64())
}
