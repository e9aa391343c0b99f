//! [`ClientStallDetector`]: notices that the client no longer reads one of its partitions. It does no I/O.
//!
//! The client gives a partition up for good if its request for the group's offset fails in certain ways, such as a
//! crash of the coordinator while the assignment changes. It stays in the group, and Kafka accepts its commits. So the
//! only sign is that messages wait at Kafka while the client has none.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::delivery::assignment::PartitionName;

/// The shortest time between two looks.
const INTERVAL: Duration = Duration::from_secs(1);

/// A partition is stalled after so many looks. They are counted, because a busy client is not looked at.
const CHECKS_UNTIL_STALL: u32 = 15;

/// Outlives the clients of a broker, so that a new client does not forget earlier stalls.
#[derive(Debug, Default)]
pub(crate) struct ClientStallDetector {
    checked_at: Option<Instant>,
    /// The offset at which each partition waits, and for how many looks it has done so.
    lagging: BTreeMap<PartitionName, (i64, u32)>,
    /// The offset and the number of looks at each partition's last stall. A slow network or a compacted end can look
    /// like one, so each repetition takes twice as long.
    last_stalls: BTreeMap<PartitionName, (i64, u32)>,
}

impl ClientStallDetector {
    pub(crate) fn is_due(&self, now: Instant) -> bool {
        self.checked_at.is_none_or(|time| now >= time + INTERVAL)
    }

    /// Takes the next offsets of the partitions from which the client should have had messages. Returns a stalled one.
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
