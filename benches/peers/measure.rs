//! Measures rates as the peers do, and checks that each effect was written once.

use std::time::{Duration, Instant, SystemTime};

use inbox::LiveCounts;
use inbox::postgres::sqlx::{self, Connection, PgConnection};
use tokio::time::sleep;

use crate::Result;

pub(crate) const EFFECTS: &str = "SELECT count(*), count(DISTINCT n) FROM effects";
pub(crate) const ENQUEUED: &str = "SELECT count(*), count(DISTINCT event_id) FROM inbox_pending";

/// Returns the microseconds since 1970, which another process can compare with its own.
pub(crate) fn now() -> u128 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap().as_micros()
}

pub(crate) fn rate(messages: u32, start: Instant) -> f64 {
    f64::from(messages) / start.elapsed().as_secs_f64()
}

/// Waits for `total` commits of a consumer, and returns their rate after the first tenth.
pub(crate) async fn commits(counts: LiveCounts, total: u32) -> f64 {
    timed_count(|| counts.get().processed, total).await
}

pub(crate) async fn timed_count(count: impl Fn() -> u64, total: u32) -> f64 {
    let mut warm = None;
    loop {
        let processed = u32::try_from(count()).unwrap();
        if processed >= total / 10 {
            let (first, start) = *warm.get_or_insert((processed, Instant::now()));
            if processed >= total {
                return rate(total - first, start);
            }
        }
        // Look seldom in between, because the peers do not pay for this.
        let is_near = warm.is_none() || processed > total / 10 * 8;
        sleep(Duration::from_millis(if is_near { 1 } else { 20 })).await;
    }
}

/// Prints the rate, if `query` counts `total` rows that are all different.
pub(crate) async fn report(query: &'static str, total: u32, rate: f64) -> Result {
    let mut connection = PgConnection::connect(&std::env::var("DATABASE_URL")?).await?;
    let found: (i64, i64) = sqlx::query_as(query).fetch_one(&mut connection).await?;
    assert_eq!(found, (total.into(), total.into()), "{query}");
    connection.close().await?;
    println!("rate {rate}");
    Ok(())
}
