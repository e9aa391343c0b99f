//! [`Stalls`]: tracks how long each checkpoint has been stuck. This module does no I/O.
//!
//! Purges keep old records until a checkpoint has caught up with them. A stuck checkpoint would make them wait forever,
//! so they eventually give up. The work is split in two:
//!
//! - Consumers add up how long a checkpoint has been stuck. Only time in which the group is consuming counts, and only
//!   consumers know when that is.
//! - Purges decide when to give up, because that depends on the retention period, which only they know.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use super::Checkpoint;

/// How long purges keep old records for a checkpoint that is stuck, as a multiple of the retention period.
const STALL_LIMIT_IN_RETENTIONS: u32 = 3;

/// The minimum time for which purges keep old records for a stuck checkpoint, however short the retention period. Even
/// a healthy checkpoint can go several seconds without advancing.
const MIN_STALL_LIMIT: Duration = Duration::from_secs(30);

/// The maximum number of stuck checkpoints to track, because the list must fit in one database row. Any others are
/// tracked once there is room in the list.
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
    /// The consumer has yet to check the checkpoint's [gap](Checkpoint) for lost messages.
    Gap,
    /// The consumer has yet to finish the [survey](super::Unsurveyed).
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

    /// Returns why a checkpoint appears to be stuck and at which position, or `None` if it is not stuck.
    ///
    /// Purges eventually stop keeping records for a stuck checkpoint. A checkpoint that merely waits for a message to
    /// be acked does not count as stuck, because purges must go on keeping its records.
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
    /// Updates the list of stuck checkpoints. If a checkpoint is still at the same position, adds the time since the
    /// last call to its total.
    ///
    /// - `blocking_purge`: the checkpoints that purges are waiting for, with their row names.
    /// - `active_for`: how long the caller has been consuming without a break. We add no more than this, so that
    ///   downtime does not count.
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
            // Choose the initial total for a checkpoint that has just become stuck. If its consumer is gone, we needed
            // two missed heartbeats to notice, so count that time. We cannot use the time since the checkpoint's last
            // write, because the checkpoint may have just been restored from an old backup.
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

    /// Checks whether a checkpoint has been stuck for so long that purges should stop keeping old records for it. If
    /// so, returns why it is stuck. The time limit grows with `retention`.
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
