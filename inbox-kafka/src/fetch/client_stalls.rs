//! [`ClientStallDetector`] detects when our client has silently stopped reading an assigned partition. Does no I/O.
//!
//! librdkafka abandons a partition permanently after certain failures to fetch its committed offset, such as a
//! coordinator crash during a rebalance. The client stays in the group and its commits still succeed. The only symptom
//! is that the partition has lag while the client returns no messages for it.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::delivery::assignment::PartitionName;

/// Minimum interval between stall checks.
const INTERVAL: Duration = Duration::from_secs(1);

/// A lagging partition is stalled after this many consecutive checks at the same offset. We count checks instead of
/// elapsed time, because checks are skipped while the client is busy.
const CHECKS_UNTIL_STALL: u32 = 15;

/// Detects assigned partitions that have lag but make no progress. One detector outlives all of a broker's clients, so
/// the stall history survives when a client is recreated.
#[derive(Debug, Default)]
pub(crate) struct ClientStallDetector {
    checked_at: Option<Instant>,
    /// For each lagging partition, the next offset to read and the number of consecutive checks that found it there.
    lagging: BTreeMap<PartitionName, (i64, u32)>,
    /// For each partition, the offset at which it last stalled, and how many checks it took to declare that stall.
    ///
    /// A stall can be a false alarm: the network may be slow, or compaction may have removed the partition's last
    /// messages. Each further stall at the same offset therefore takes twice as many checks.
    last_stalls: BTreeMap<PartitionName, (i64, u32)>,
}

impl ClientStallDetector {
    pub(crate) fn is_due(&self, now: Instant) -> bool {
        self.checked_at.is_none_or(|time| now >= time + INTERVAL)
    }

    /// Runs one check and returns a stalled partition, if any. `offsets` holds the next offset to read for each
    /// partition that has lag and should be returning messages.
    pub(crate) fn check(&mut self, now: Instant, offsets: Vec<(PartitionName, i64)>) -> Option<PartitionName> {
        let checks_at = |known: &BTreeMap<_, (i64, u32)>, name: &PartitionName, offset| {
            let same = known.get(name).filter(|(known, _)| *known == offset);
            same.map_or(0, |(_, checks)| *checks)
        };
        let counted = offsets.into_iter().map(|(name, offset)| {
            let checks = checks_at(&self.lagging, &name, offset) + 1;
            (name, (offset, checks))
        });
        self.checked_at = Some(now);
        self.lagging = counted.collect();
        let (stalled, _) = self.lagging.iter().find(|(name, (offset, checks))| {
            *checks >= CHECKS_UNTIL_STALL.max(checks_at(&self.last_stalls, name, *offset).saturating_mul(2))
        })?;
        let stalled = stalled.clone();
        self.last_stalls.append(&mut self.lagging);
        Some(stalled)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stall_needs_one_offset_for_long_and_twice_as_long_when_it_repeats() {
        let (mut stalls, name) = (ClientStallDetector::default(), PartitionName::new("orders", 0));
        let mut is_stalled = |offset| stalls.check(Instant::now(), vec![(name.clone(), offset)]).is_some();
        assert!(!(0..100).any(&mut is_stalled));
        let checks = [7, 7, 7, 8].map(|offset| (1..1_000).find(|_| is_stalled(offset)));
        assert_eq!(checks, [15, 30, 60, 15].map(Some));
    }
}
