//! Protects a *hidden gap*: messages beyond the broker's floor that the group may have processed. Their acks were lost in a
//! crash, or a rewind has undone them. Only their records skip them, so they count as unsurveyed.

use std::time::SystemTime;

use inbox_core::Checkpoint;

use super::look::Look;
use super::row::Ledger;

/// The gate lets no more positions than this pass beyond the last checkpoint. Without a bound, frequent restarts of a lagging
/// group would keep purges waiting for good.
const LONGEST_LEAD: u64 = 1_000_000;

/// Returns whether a stored checkpoint makes purges spare the record of a delivery after a crash. Otherwise, the delivery has to
/// wait for the next one.
pub(crate) fn is_spared(checkpoint: &Checkpoint, position: u64) -> bool {
    checkpoint.is_open && !checkpoint.is_released && position < end_of_lead(checkpoint)
}

/// Returns the time after which the messages from the checkpoint's next position on were first delivered.
pub(crate) fn records_needed_since(checkpoint: &Checkpoint) -> SystemTime {
    let ahead = (checkpoint.unsurveyed.iter()).filter(|unsurveyed| checkpoint.next < unsurveyed.positions.end);
    ahead.fold(checkpoint.complete_at, |time, unsurveyed| time.min(unsurveyed.since))
}

/// Returns whether a checkpoint speaks of positions beyond the floor, or will do so, so that the end of the log matters.
pub(crate) fn needs_log_end(look: &Look<'_>, checkpoint: &Checkpoint) -> bool {
    let unsurveyed = checkpoint.unsurveyed.iter().map(|left| left.positions.end);
    is_possible(look, checkpoint) || look.progress.floor < unsurveyed.fold(checkpoint.passed.end, u64::max)
}

fn end_of_lead(checkpoint: &Checkpoint) -> u64 {
    checkpoint.next.max(checkpoint.reached).saturating_add(LONGEST_LEAD)
}

fn is_possible(look: &Look<'_>, checkpoint: &Checkpoint) -> bool {
    checkpoint.is_open || look.has_moved(checkpoint) || has_later_deliveries(look, checkpoint)
}

/// A process that stops can close the checkpoint just before another one gets deliveries, and crashes.
fn has_later_deliveries(look: &Look<'_>, checkpoint: &Checkpoint) -> bool {
    look.others_until() > checkpoint.next.max(look.progress.floor)
}

impl Ledger {
    /// The subscription can get no message at or above this position now.
    pub(crate) fn log_ends_at(&mut self, end: u64) {
        self.event("log ends", |this| this.limit_unsurveyed(end));
    }

    /// Keeps the records of a hidden gap until the subscription has passed it. No record was deleted since `kept_since`.
    pub(super) fn spare_hidden_gap(&mut self, look: &Look<'_>, log_end: Option<u64>, kept_since: Option<SystemTime>) {
        let row = &mut self.row;
        if is_possible(look, row) {
            // Purges have not waited for a closed checkpoint, which needed none of the records that they have deleted.
            let deleted_until = kept_since.unwrap_or(look.now);
            let since = match row.complete_at {
                complete_at if row.is_open => complete_at,
                complete_at => complete_at.max(deleted_until),
            };
            if has_later_deliveries(look, row) && row.complete_at < deleted_until {
                row.passed.end = row.passed.end.max(look.others_until());
            }
            // A move may also have been a program without checkpoints, which can have got anywhere.
            let end = if look.has_moved(row) {
                u64::MAX
            } else {
                end_of_lead(row).max(look.reach().saturating_add(LONGEST_LEAD))
            };
            let start = row.next.min(row.recognized_until().max(look.progress.floor));
            row.add_unsurveyed(start..end.min(log_end.unwrap_or(end)), since);
        }
        self.limit_unsurveyed(log_end.unwrap_or(u64::MAX));
        self.doubt_unless_kept(kept_since);
    }

    /// Counts the unsurveyed positions as passed if some of their records may have been deleted nevertheless.
    pub(super) fn doubt_unless_kept(&mut self, kept_since: Option<SystemTime>) {
        let row = &mut self.row;
        if let Some(left) = (row.unsurveyed.as_ref()).filter(|left| kept_since.is_none_or(|kept| left.since < kept)) {
            row.passed.end = row.passed.end.max(left.positions.end);
        }
    }

    fn limit_unsurveyed(&mut self, end: u64) {
        if let Some(left) = &mut self.row.unsurveyed {
            left.positions.end = left.positions.end.min(end);
        }
        self.row.unsurveyed.take_if(|left| left.positions.is_empty());
    }
}
