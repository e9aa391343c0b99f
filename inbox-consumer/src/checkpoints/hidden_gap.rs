//! Protects a *hidden gap*: messages beyond the broker's floor that the group may have processed. Their acks were lost in a
//! crash, or a rewind has undone them. Only their records skip them, so they count as unsurveyed. No I/O.

use std::ops::Range;
use std::time::SystemTime;

use inbox_core::Checkpoint;

use super::look::Look;

/// The gate lets no more positions than this pass beyond the last checkpoint. Without a bound, frequent restarts of a lagging
/// group would keep purges waiting for good.
const LONGEST_LEAD: u64 = 1_000_000;

/// Returns whether a stored checkpoint makes purges spare the record of a delivery after a crash. Otherwise, the delivery has to
/// wait for the next one.
pub(super) fn is_spared(checkpoint: &Checkpoint, position: u64) -> bool {
    checkpoint.is_open && !checkpoint.is_released && position < end_of_lead(checkpoint)
}

fn end_of_lead(checkpoint: &Checkpoint) -> u64 {
    checkpoint.next.max(checkpoint.reached).saturating_add(LONGEST_LEAD)
}

pub(super) fn is_possible(look: &Look<'_>, checkpoint: &Checkpoint) -> bool {
    checkpoint.is_open || look.has_moved(checkpoint) || has_later_deliveries(look, checkpoint)
}

/// A process that stops can close the checkpoint just before another one gets deliveries, and crashes.
fn has_later_deliveries(look: &Look<'_>, checkpoint: &Checkpoint) -> bool {
    look.progress.shared_until > checkpoint.next.max(look.progress.floor)
}

/// Keeps the records of a hidden gap until the subscription has passed it. `rest` is the log after the recognized positions.
pub(super) fn spare(look: &Look<'_>, checkpoint: &mut Checkpoint, rest: Range<u64>, kept_since: Option<SystemTime>) {
    if is_possible(look, checkpoint) {
        // Purges have not waited for a closed checkpoint, which needed none of the records that they have deleted.
        let deleted_until = kept_since.unwrap_or(look.now);
        let since = match checkpoint.complete_at {
            complete_at if checkpoint.is_open => complete_at,
            complete_at => complete_at.max(deleted_until),
        };
        if has_later_deliveries(look, checkpoint) && checkpoint.complete_at < deleted_until {
            checkpoint.passed.end = checkpoint.passed.end.max(look.progress.shared_until);
        }
        // A move may also have been a program without checkpoints, which can have got anywhere.
        let end = if look.has_moved(checkpoint) {
            rest.end
        } else {
            let ahead = look.reach().saturating_add(LONGEST_LEAD);
            end_of_lead(checkpoint).max(ahead).min(rest.end)
        };
        checkpoint.add_unsurveyed(checkpoint.next.min(rest.start)..end, since);
    }
    if let Some(unsurveyed) = &mut checkpoint.unsurveyed {
        unsurveyed.positions.end = unsurveyed.positions.end.min(rest.end);
    }
    doubt_unless_kept(checkpoint, kept_since);
}

/// Counts a hidden gap as passed if some of its records may have been deleted nevertheless.
pub(super) fn doubt_unless_kept(checkpoint: &mut Checkpoint, kept_since: Option<SystemTime>) {
    let Some(unsurveyed) = &checkpoint.unsurveyed else {
        return;
    };
    if kept_since.is_none_or(|kept| unsurveyed.since < kept) {
        checkpoint.passed.end = checkpoint.passed.end.max(unsurveyed.positions.end);
    }
}

/// Returns the time after which the messages from the checkpoint's next position on were first delivered.
pub(super) fn records_needed_since(checkpoint: &Checkpoint) -> SystemTime {
    let ahead = (checkpoint.unsurveyed.iter()).filter(|unsurveyed| checkpoint.next < unsurveyed.positions.end);
    ahead.fold(checkpoint.complete_at, |time, unsurveyed| time.min(unsurveyed.since))
}
