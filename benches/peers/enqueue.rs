//! The commands that enqueue.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use tokio::time::sleep;

use crate::driver::Driver;
use crate::measure::{ENQUEUED, rate, report};
use crate::{Billing, Result};

const WRITERS: usize = 16;

pub(crate) async fn in_transactions<P: Driver>(pool: P, inbox: Billing<P>, total: u32, size: u32) -> Result {
    let mut warm = None;
    for first in (0..total).step_by(size.try_into()?) {
        if first >= total / 10 {
            warm.get_or_insert((first, Instant::now()));
        }
        pool.enqueue(&inbox, first..total.min(first + size)).await?;
    }
    let (first, start) = warm.ok_or("too few transactions; raise N")?;
    report(ENQUEUED, total, rate(total - first, start)).await
}

/// Enqueues one message per transaction, on many connections at once.
pub(crate) async fn with_writers<P: Driver>(pool: &P, inbox: &Billing<P>, total: u32) -> Result {
    let next = AtomicU32::new(0);
    let write_until = async |end: u32| -> Result {
        while let Ok(n) = next.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |n| (n < end).then_some(n + 1)) {
            pool.enqueue(inbox, n..n + 1).await?;
        }
        Ok(())
    };
    try_join_all((0..WRITERS).map(|_| write_until(total / 10))).await?;
    let start = Instant::now();
    try_join_all((0..WRITERS).map(|_| write_until(total))).await?;
    report(ENQUEUED, total, rate(total - total / 10, start)).await
}

/// The pauses are uneven, so that a poll is not always early or late.
pub(crate) fn pause_before(n: u32) -> Duration {
    Duration::from_millis(120 + u64::from(n) * 37 % 100)
}

pub(crate) async fn slowly<P: Driver>(pool: P, inbox: Billing<P>, total: u32) -> Result {
    for n in 0..total {
        sleep(pause_before(n)).await;
        let time = pool.enqueue(&inbox, n..n + 1).await?;
        println!("sent {n} {time}");
    }
    // The wake-up follows the commit, and a service would still be running.
    sleep(Duration::from_millis(120)).await;
    Ok(())
}
