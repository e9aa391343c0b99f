//! Compares the store's clock with the local clock.

use std::time::{Duration, Instant, SystemTime};

use crate::checkpoints::CheckpointTable;
use crate::error::Result;
use crate::message::ConsumerGroup;
use crate::store::types::Health;
use crate::store::{CLOCK_PREFIX, CheckpointRows, Checkpoints};

/// A clock offset above this threshold is reported as a warning. Synchronized clocks differ by far less.
const WARNING_OFFSET: Duration = Duration::from_secs(60);

/// A clock offset above this threshold is reported as a fault. Every time zone other than UTC exceeds it, so this
/// catches a store that uses local time.
const FAULT_OFFSET: Duration = Duration::from_secs(10 * 60);

/// The interval between the two clock readings of a speed measurement.
const READING_INTERVAL: Duration = Duration::from_millis(100);

/// The tolerance of a clock speed measurement, because some clocks advance in coarse ticks.
const TICK_TOLERANCE: Duration = Duration::from_millis(20);

/// Returns how far the store's clock was ahead of the local clock when `tables` were read, if that exceeds
/// [`FAULT_OFFSET`].
pub(super) fn excessive_clock_lead(tables: &[CheckpointTable<'_>]) -> Option<Duration> {
    let latest = tables.iter().filter_map(CheckpointTable::real_time).max()?;
    let lead = latest.duration_since(SystemTime::now()).ok()?;
    (lead > FAULT_OFFSET).then_some(lead)
}

/// Reports the largest clock offset of any shard, if it exceeds the warning or fault threshold.
pub(super) fn report_offset(readings: &[ClockReading<'_>], health: &mut Health) {
    let real = readings.iter().filter(|reading| reading.is_real());
    if let Some(worst) = real.max_by_key(|reading| reading.offset) {
        worst.report_offset(health);
    }
}

/// Reads each shard's clock again, and warns if one runs at the wrong speed. Skips shards that cannot be read.
pub(super) async fn check_speed(readings: Vec<ClockReading<'_>>, group: &ConsumerGroup, health: &mut Health) {
    for reading in readings {
        if reading.is_real() && reading.has_wrong_speed(group).await {
            health.warning(
                "the store's clock runs at a different speed than this machine's, or in coarse steps, so delays and \
                 leases have the wrong duration",
                "make the store read a real clock on every call, with millisecond or finer resolution",
            );
            return;
        }
    }
}

/// One reading of a store shard's clock, with the local times before and after the request. We get the store's time by
/// reading its checkpoint table, so the reading also holds the rows from that table.
///
/// The store read its clock at some point between the request and the response. We allow for that whole interval, so
/// that a slow request is not mistaken for clock skew.
pub(super) struct ClockReading<'s> {
    pub(super) shard: &'s dyn Checkpoints,
    pub(super) rows: CheckpointRows,
    requested_at: Instant,
    responded_at: Instant,
    /// A lower bound on the difference between the store's clock and the local clock.
    offset: Duration,
    is_ahead: bool,
}

impl<'s> ClockReading<'s> {
    pub(super) async fn of(shard: &'s dyn Checkpoints, group: &ConsumerGroup, prefix: &str) -> Result<Self> {
        let requested_at = Instant::now();
        let before = SystemTime::now();
        let rows = shard.read_checkpoints(group, prefix).await?;
        let ahead = rows.now.duration_since(SystemTime::now()).ok();
        let behind = before.duration_since(rows.now).ok();
        Ok(Self {
            shard,
            rows,
            requested_at,
            responded_at: Instant::now(),
            offset: ahead.or(behind).unwrap_or_default(),
            is_ahead: ahead.is_some(),
        })
    }

    fn is_real(&self) -> bool {
        self.rows.real_time().is_some()
    }

    fn report_offset(&self, health: &mut Health) {
        let (side, result) = if self.is_ahead {
            ("ahead of", "early")
        } else {
            ("behind", "late")
        };
        let minutes = (self.offset.as_secs_f64() / 60.0).round();
        let problem = format!(
            "the store's clock is {minutes} min {side} this machine's, so a timer for a given time fires that much too {result}"
        );
        let remedy = "synchronize both clocks, and make the store use UTC instead of local time";
        if self.offset > FAULT_OFFSET {
            health.fault(problem, remedy);
        } else if self.offset > WARNING_OFFSET {
            health.warning(problem, remedy);
        }
    }

    /// Returns whether the store's clock runs at the wrong speed in three consecutive measurements. A single
    /// measurement is not enough, because the clock may just have been adjusted.
    async fn has_wrong_speed(mut self, group: &ConsumerGroup) -> bool {
        for _ in 0..3 {
            tokio::time::sleep(READING_INTERVAL.saturating_sub(self.responded_at.elapsed())).await;
            let Ok(next) = Self::of(self.shard, group, CLOCK_PREFIX).await else {
                return false;
            };
            let store_elapsed = next.rows.now.duration_since(self.rows.now).unwrap_or_default();
            let min_elapsed = (next.requested_at - self.responded_at).saturating_sub(TICK_TOLERANCE);
            let max_elapsed = next.responded_at - self.requested_at + TICK_TOLERANCE;
            if (min_elapsed..=max_elapsed).contains(&store_elapsed) {
                return false;
            }
            self = next;
        }
        true
    }
}
