//! [`OldSnapshotDetector`] decides whether old snapshots have blocked vacuum for so long that scans should use lower
//! bounds to skip the deleted rows. It performs no I/O.
//!
//! We only ask whether some snapshot is old, not which one. If long queries overlap, the oldest snapshot keeps
//! changing, but vacuum stays blocked.

use std::time::Instant;

use super::SURVEY_INTERVAL;
use crate::pending::sql::RECENT_TRANSACTIONS;

/// We consider vacuum unblocked once this many consecutive checks have found no old snapshot. Waiting for several
/// checks lets us keep the scan bounds if another long query starts soon after the last.
const CHECKS_TO_END: u8 = 5;

#[derive(Default)]
pub(super) struct OldSnapshotDetector {
    last_check: Option<Check>,
    checks_left: u8,
}

#[derive(Clone, Copy)]
struct Check {
    at: Instant,
    next_transaction: i64,
}

impl Check {
    /// Returns whether `transaction` was already old at the time of this check. Transaction ids wrap around at 32 bits.
    fn found_old(self, transaction: i64) -> bool {
        let age = (self.next_transaction - transaction).rem_euclid(1 << 32);
        RECENT_TRANSACTIONS < age && age < 1 << 31
    }
}

impl OldSnapshotDetector {
    /// Records a check. `oldest_xid` is the oldest transaction id that any snapshot still needs, and `next_transaction`
    /// is the next id that the server will assign.
    pub(super) fn note(&mut self, at: Instant, oldest_xid: Option<i64>, next_transaction: i64) {
        if let Some(last) = self.last_check {
            if at < last.at + SURVEY_INTERVAL {
                return;
            }
            self.checks_left = match oldest_xid {
                Some(oldest_xid) if last.found_old(oldest_xid) => CHECKS_TO_END,
                _ => self.checks_left.saturating_sub(1),
            };
        }
        self.last_check = Some(Check { at, next_transaction });
    }

    pub(super) const fn exists(&self) -> bool {
        self.checks_left > 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates a series of checks. Each entry of `ages` is the age of the oldest snapshot at one check, in
    /// transactions. Returns one character per check: `+` if the detector reports an old snapshot, and `-` if not.
    ///
    /// The simulated server runs 1,000 transactions between checks, and its ids wrap around.
    fn needs(ages: &[i64]) -> String {
        let mut old_snapshot = OldSnapshotDetector::default();
        let start = Instant::now();
        let check = |(number, age): (u32, &i64)| {
            let next = (1 << 32) - 2_000 + 1_000 * i64::from(number);
            let oldest_xid = (*age > RECENT_TRANSACTIONS).then_some((next - age) % (1 << 32));
            old_snapshot.note(start + SURVEY_INTERVAL * number, oldest_xid, next);
            if old_snapshot.exists() { '+' } else { '-' }
        };
        (0..).zip(ages).map(check).collect()
    }

    #[test]
    fn short_transactions_of_a_busy_server_are_no_need() {
        assert_eq!(needs(&[500, 900, 1_100, 500]), "----");
    }

    #[test]
    fn oldest_xid_can_change_at_each_check() {
        assert_eq!(needs(&[3_000; 10]), "-+++++++++");
    }

    #[test]
    fn need_outlasts_a_short_gap_but_no_long_one() {
        assert_eq!(needs(&[500, 1_500, 0, 500, 1_500, 0, 500, 0, 500, 0]), "-++++++++-");
    }
}
