//! [`Stalls`]: tracks how long each checkpoint has delayed purges without advancing. This module does no I/O.
//!
//! Only time during which the group is active counts. Consumers accumulate that time, because only they know when they
//! are active. Purges decide when to stop waiting, because only they know the retention period.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use super::Checkpoint;

/// How many retention periods purges wait for a checkpoint that does not advance.
const STALL_LIMIT_IN_RETENTIONS: u32 = 3;

/// The minimum time that purges wait for a stalled checkpoint, because even a healthy checkpoint can go several seconds
/// without advancing.
const MIN_STALL_LIMIT: Duration = Duration::from_secs(30);

/// The maximum number of stalled checkpoints to track, which bounds the size of the row that stores them. Any others
/// are tracked once earlier ones have been released.
const MAX_STALLS: usize = 300;

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Stalls {
    counted_at: Option<SystemTime>,
    /// The stalled checkpoints, keyed by row name.
    rows: BTreeMap<String, Stall>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Stall {
    position: u64,
    seconds: u64,
}

/// The likely reason why a checkpoint is not advancing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StallReason {
    /// No consumer is updating the checkpoint.
    NoConsumer,
    /// The consumer has yet to reread the gap: positions that are acked at the broker but not yet accounted for in the
    /// checkpoint.
    Gap,
    /// The consumer has yet to finish its survey, the scan that matches older messages in the log to their records.
    Survey,
}

/// The group-wide inputs for deciding whether a checkpoint is stalled.
#[derive(Clone, Copy)]
pub(super) struct StallContext {
    pub(super) now: SystemTime,
    /// The number of the group's checkpoints.
    pub(super) checkpoint_count: usize,
}

/// Returns the interval at which a consumer rewrites each idle checkpoint.
///
/// The interval is at least ten seconds, and grows with the number of partitions so that a consumer writes at most one
/// idle checkpoint per second.
#[doc(hidden)]
pub fn heartbeat(partitions: usize) -> Duration {
    Duration::from_secs(partitions.max(10) as u64)
}

impl StallContext {
    fn age(self, checkpoint: &Checkpoint) -> Duration {
        self.now.duration_since(checkpoint.last_active_at()).unwrap_or_default()
    }

    /// Returns why a checkpoint appears to be stalled and the position at which it is stuck, or `None` if it is not.
    ///
    /// Waiting for an unacked message does not count as a stall, because purges must keep waiting in that case.
    pub(super) fn stall_reason(self, checkpoint: &Checkpoint) -> Option<(StallReason, u64)> {
        let waited_for = self.now.duration_since(checkpoint.purge_limit()?).unwrap_or_default();
        if waited_for <= 2 * heartbeat(self.checkpoint_count) {
            return None;
        }
        let unsurveyed = checkpoint
            .unsurveyed
            .as_ref()
            .map(|unsurveyed| unsurveyed.positions.start);
        match unsurveyed.filter(|start| *start < checkpoint.next) {
            _ if self.age(checkpoint) > 2 * heartbeat(self.checkpoint_count) => {
                Some((StallReason::NoConsumer, checkpoint.next))
            }
            Some(start) => Some((StallReason::Survey, start)),
            None => (checkpoint.next < checkpoint.passed.end).then_some((StallReason::Gap, checkpoint.next)),
        }
    }
}

impl Stalls {
    /// Updates the list of stalled checkpoints, and adds the time since the last call to each that has not advanced.
    ///
    /// At most `active_for`, the time for which the caller has been continuously active, is added.
    pub(super) fn count<'c>(
        &mut self,
        blocking_purge: impl Iterator<Item = (&'c String, Checkpoint)>,
        context: StallContext,
        active_for: Duration,
    ) {
        let since_count = self.counted_at.and_then(|time| context.now.duration_since(time).ok());
        let added = since_count.unwrap_or_default().min(active_for).as_secs();
        let stall = |(name, checkpoint): (&String, Checkpoint)| {
            let (stall_reason, position) = context.stall_reason(&checkpoint)?;
            let earlier = self.rows.get(name).filter(|earlier| earlier.position == position);
            // A new stall starts with only the time it takes to detect a missing consumer. We cannot use the
            // checkpoint's age, because it may have just been restored from an old backup.
            let detection_seconds = match stall_reason {
                StallReason::NoConsumer => (2 * heartbeat(0)).min(active_for).as_secs(),
                StallReason::Gap | StallReason::Survey => 0,
            };
            let seconds = earlier.map_or(detection_seconds, |earlier| earlier.seconds + added);
            Some((name.clone(), Stall { position, seconds }))
        };
        self.rows = blocking_purge.filter_map(stall).take(MAX_STALLS).collect();
        // Only whole seconds were added, so leave the fraction for the next count.
        let fraction = Duration::new(0, since_count.unwrap_or_default().subsec_nanos());
        self.counted_at = (!self.rows.is_empty()).then(|| context.now - fraction);
    }

    /// Returns the reason for a checkpoint's stall if it has lasted so long that a purge with this `retention` should
    /// stop waiting for the checkpoint.
    pub(super) fn overdue(
        &self,
        name: &str,
        checkpoint: &Checkpoint,
        context: StallContext,
        retention: Duration,
    ) -> Option<StallReason> {
        let (stall_reason, position) = context.stall_reason(checkpoint)?;
        let stall = self.rows.get(name).filter(|stall| stall.position == position)?;
        let stall_limit = retention.saturating_mul(STALL_LIMIT_IN_RETENTIONS).max(MIN_STALL_LIMIT);
        (Duration::from_secs(stall.seconds) >= stall_limit).then_some(stall_reason)
    }
}
