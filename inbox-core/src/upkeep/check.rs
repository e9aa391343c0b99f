//! Checks the store, the state of the group, and the clock.

use std::time::Duration;

use humantime::format_rfc3339_seconds;
use tokio::time::{Instant, timeout_at};

use super::clock::{self, ClockReading};
use crate::checkpoints::shards::Shards;
use crate::checkpoints::{self, CheckpointTable};
use crate::error::{Error, ErrorKind, Result};
use crate::group_state::Hold;
use crate::group_state::rows::{Overview, is_refusal};
use crate::inbox::Inbox;
use crate::message::ConsumerGroup;
use crate::store::types::Health;
use crate::store::{InboxStore, Upkeep};

const CHECK_TIMEOUT: Duration = Duration::from_millis(1_900);

/// With less time left, the clock's speed is not measured, because a request that is cut off costs a connection.
const MIN_TIME_FOR_SPEED_CHECK: Duration = Duration::from_millis(500);

/// # For health checks: the store
impl<S: Upkeep> Inbox<S> {
    /// Checks that messages can be claimed, and that the database's settings do not break [the exactly-once
    /// guarantee](crate#the-guarantee). Returns within two seconds, which usually suffices for a server 50 ms away if
    /// two connections are free. [`Upkeep::check`] has no such limit. For a readiness probe, use
    /// [`probe`](Self::probe), which ignores settings.
    ///
    /// If the store keeps [checkpoints](crate::Checkpoints), this also compares its clock with this machine's. A
    /// difference of more than ten minutes is a fault, and one of more than a minute a warning. So is another speed,
    /// which is measured for a tenth of a second if time is left.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Unavailable`] if the store does not answer, and the errors of [`Upkeep::check`].
    pub async fn check(&self) -> Result<Health> {
        let deadline = Instant::now() + CHECK_TIMEOUT;
        let shards = Shards::of(self.store());
        let check_store = async {
            timeout_at(deadline, self.store.check()).await.unwrap_or_else(|_| {
                let message =
                    format!("the store did not answer within {CHECK_TIMEOUT:?}; check that the database is running");
                Err(Error::new(ErrorKind::Unavailable, message))
            })
        };
        let read_group_state = || timeout_at(deadline, read_group(&shards, &self.group));
        let (mut health, mut reads) = tokio::try_join!(check_store, async { Ok(read_group_state().await) })?;
        // Read the group again, because the server may have had no second connection during the store's own check.
        if reads.as_deref().is_ok_and(has_outage) {
            reads = read_group_state().await;
        }
        // The store has answered, so running out of time here is a warning and no outage.
        let Ok(reads) = reads else {
            health.warning(
                "no time was left to look at the group's state and the store's clock",
                "check again, or run `inbox check`, which waits longer",
            );
            return Ok(health);
        };
        let readings = report_group(reads, &self.group, &mut health)?;
        clock::report_offset(&readings, &mut health);
        if Instant::now() + MIN_TIME_FOR_SPEED_CHECK < deadline {
            let _ = timeout_at(deadline, clock::check_speed(readings, &self.group, &mut health)).await;
        }
        Ok(health)
    }

    /// Like [`check`](Self::check), for callers that have a time limit of their own.
    #[doc(hidden)]
    pub async fn check_without_limit(&self) -> Result<Health> {
        let mut health = self.store.check().await?;
        let shards = Shards::of(self.store());
        let reads = read_group(&shards, &self.group).await;
        let readings = report_group(reads, &self.group, &mut health)?;
        clock::report_offset(&readings, &mut health);
        clock::check_speed(readings, &self.group, &mut health).await;
        Ok(health)
    }
}

/// # For health checks: the consumers
impl<S: InboxStore> Inbox<S> {
    /// Adds what the group's consumers have noted in the store to the result of a check. [`check`](Self::check) does
    /// this for its own group. Cancel safe.
    ///
    /// # Errors
    ///
    /// Returns an error only if it is [retryable](Error::is_retryable), and `health` has no fault that may explain it.
    pub async fn check_consumers(&self, health: &mut Health) -> Result<()> {
        let shards = Shards::of(self.store());
        let reads = read_group(&shards, &self.group).await;
        report_group(reads, &self.group, health).map(drop)
    }
}

/// Reads all rows of the group, with one call for each shard.
async fn read_group<'s>(shards: &'s Shards<'_>, group: &ConsumerGroup) -> Vec<Result<ClockReading<'s>>> {
    let mut reads = Vec::new();
    for shard in shards.all() {
        reads.push(ClockReading::of(shard, group, "").await);
    }
    reads
}

fn has_outage(reads: &[Result<ClockReading<'_>>]) -> bool {
    reads.iter().any(|read| read.as_ref().is_err_and(Error::is_retryable))
}

/// Returns the readings that have succeeded.
fn report_group<'s>(
    reads: Vec<Result<ClockReading<'s>>>,
    group: &ConsumerGroup,
    health: &mut Health,
) -> Result<Vec<ClockReading<'s>>> {
    let mut readings = Vec::new();
    for read in reads {
        match read {
            Ok(reading) => readings.push(reading),
            // The store's own check has already reported the cause.
            Err(error) if is_refusal(&error) || !health.is_healthy() => {}
            Err(error) if error.is_retryable() => return Err(error),
            Err(error) => report_startup_fault(&error, group, health),
        }
    }
    let states = readings.iter().map(|reading| Overview::from_rows(&reading.rows));
    report_state(&states.collect::<Vec<_>>(), group, health);
    let tables = readings
        .iter()
        .map(|reading| CheckpointTable::from_rows(reading.shard, group, &reading.rows));
    checkpoints::health::report(&tables.collect::<Vec<_>>(), group, health);
    Ok(readings)
}

fn report_state(shards: &[Overview], group: &ConsumerGroup, health: &mut Health) {
    if let Some(error) = shards.iter().find_map(|shard| shard.ids.get().err()) {
        report_startup_fault(&error, group, health);
    }
    if let Some(since) = shards.iter().filter_map(|shard| shard.pause.since()).min() {
        let since = format_rfc3339_seconds(since);
        health.warning(
            format!("the group {group} is paused since {since}, so its messages wait"),
            "when the reason is gone, run `inbox resume` with this `--group`",
        );
    }
    for Hold { scope, until, .. } in shards.iter().flat_map(|shard| Hold::all_in(&shard.limits)) {
        let until = format_rfc3339_seconds(until);
        health.warning(
            format!("a handler of the group {group} holds {scope} back until {until}, so its messages wait"),
            "if that is too long, `inbox holds` says how to end it",
        );
    }
    if let Some(since) = shards.iter().filter_map(|shard| shard.timer_pause.since()).min() {
        let since = format_rfc3339_seconds(since);
        health.warning(
            format!("the timers and schedules of the group {group} are paused since {since}"),
            "when the reason is gone, run `inbox timers resume` with this `--group`",
        );
    }
}

/// Reports a fault, because no consumer starts unless it can read which kind of ids its group uses.
fn report_startup_fault(error: &Error, group: &ConsumerGroup, health: &mut Health) {
    let remedy = format!("no consumer of a broker starts in the group {group} until this is fixed");
    health.fault(error.to_string(), remedy);
}
