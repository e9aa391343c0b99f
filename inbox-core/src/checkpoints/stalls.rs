//! [`Stalls`]: for how long purges have waited for each checkpoint while the group was at work. No I/O.
//!
//! Consumers count that time, because only they know when they work. Purges act on it, because only they know the
//! retention.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use super::Checkpoint;

/// A purge waits this many retentions for a checkpoint that does not advance.
const STALL_LIMIT_IN_RETENTIONS: u32 = 3;

/// A purge waits at least this long, because a healthy checkpoint can rest for some seconds.
const MIN_STALL_LIMIT: Duration = Duration::from_secs(30);

/// The most stalls in the notes, which must stay small. Further checkpoints are counted when these are released.
const MAX_STALLS: usize = 300;

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Stalls {
    counted_at: Option<SystemTime>,
    /// The stalled checkpoints, by the names of their rows.
    rows: BTreeMap<String, Stall>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Stall {
    position: u64,
    seconds: u64,
}

/// Why a checkpoint may not advance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StallReason {
    /// No consumer continues it.
    NoConsumer,
    /// Its consumer has to read positions that the broker counts as acknowledged.
    Gap,
    /// Its consumer has to read older positions.
    Survey,
}

/// What decides whether the checkpoints of a group are stalled.
#[derive(Clone, Copy)]
pub(super) struct StallContext {
    pub(super) now: SystemTime,
    /// The number of the group's checkpoints.
    pub(super) checkpoint_count: usize,
}

/// Returns how often a consumer with so many partitions writes each idle checkpoint: one per second at most.
#[doc(hidden)]
pub fn heartbeat(partitions: usize) -> Duration {
    Duration::from_secs(partitions.max(10) as u64)
}

impl StallContext {
    fn age(self, checkpoint: &Checkpoint) -> Duration {
        self.now.duration_since(checkpoint.last_active_at()).unwrap_or_default()
    }

    /// Returns why a checkpoint may not advance, and the position that purges wait for. A message that the broker has
    /// no ack of is no obstacle, because purges must wait for it.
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
    /// Counts the time since the last count, as far as the caller has been at work without a break.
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
            // Count only the time that it takes to notice a missing consumer. The checkpoint's age proves no more,
            // because it may just have come from a backup.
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

    /// Returns the obstacle of a checkpoint that a purge with this retention should no longer wait for.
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
