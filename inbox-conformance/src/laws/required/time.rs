//! Tests that the store's clock is in UTC and runs at the same speed as this machine's.
//!
//! The store may read its clock at any moment during a call. Each check accepts that whole interval, so a slow call
//! cannot fail the test.

use std::time::{Duration, SystemTime};

use inbox_core::to_ticks;
use tokio::time::{Instant, sleep};

use crate::consumer::Consumer;
use crate::context::{Because, Check, Context, UNKNOWN_CAUSE, expect};

const SECOND: Duration = Duration::from_secs(1);

/// The allowed difference between the store's clock and ours. It is smaller than any nonzero time zone offset, so a
/// clock in local time fails.
const MAX_OFFSET: Duration = Duration::from_secs(10 * 60);

pub(crate) const COARSE_CLOCK: &str =
    "the store's clock advances in whole seconds or other coarse steps, but leases and purges need milliseconds";

pub(crate) async fn law(cx: &Context) -> Check {
    let consumer = cx.consumer("time").await?;
    cx.case(
        "the timestamps of new records, compared with this machine's clock",
        UNKNOWN_CAUSE,
    );
    offset(&consumer).await?;
    let is_coarse = is_coarse(&consumer).await?;
    let tick = if is_coarse { SECOND } else { SECOND / 50 };
    // Retry once, because one of the two clocks may have been adjusted during the measurement.
    if speed(&consumer, tick).await.is_err() {
        speed(&consumer, tick).await?;
    }
    let is_too_coarse = is_coarse && consumer.store.pending().is_some();
    expect(
        !is_too_coarse,
        "timestamps with millisecond precision",
        "coarser timestamps",
    )
    .because(COARSE_CLOCK)
}

async fn offset(consumer: &Consumer) -> Check {
    let before = SystemTime::now();
    let time = consumer.now().await?;
    let is_near = (before - MAX_OFFSET..SystemTime::now() + MAX_OFFSET).contains(&time);
    let seconds = to_ticks(time, SECOND).saturating_sub(to_ticks(before, SECOND));
    expect(
        is_near,
        "a difference of at most ten minutes",
        format!("{seconds:+} seconds"),
    )
    .because("the store's clock uses local time instead of UTC, is read in the wrong unit, or is set incorrectly")
}

async fn speed(consumer: &Consumer, tick: Duration) -> Check {
    let outer = Instant::now();
    let first = consumer.now().await?;
    let inner = Instant::now();
    sleep(SECOND + 2 * tick).await;
    let min_elapsed = inner.elapsed();
    let passed = consumer.now().await?.duration_since(first).unwrap_or_default();
    let allowed = min_elapsed.mul_f64(0.95).saturating_sub(tick)..outer.elapsed().mul_f64(1.05) + tick;
    expect(
        allowed.contains(&passed),
        format!("{allowed:.2?} between the timestamps of two records"),
        format!("{passed:.2?}"),
    )
    .because("the store's clock runs at the wrong speed, or stands still because it is read only once")
}

pub(crate) async fn is_coarse(consumer: &Consumer) -> Check<bool> {
    let mut millis = Vec::new();
    for _ in 0..6 {
        millis.push(to_ticks(consumer.now().await?, SECOND / 1_000));
        sleep(Duration::from_millis(3)).await;
    }
    let repeats = millis.windows(2).filter(|pair| pair[0] == pair[1]).count();
    Ok(repeats > 2 || millis.iter().all(|time| time % 1_000 == 0))
}
