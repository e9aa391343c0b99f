//! Leases due messages to a consumer. The rules are in the documentation of [`inbox_core::Pending::take_batch`].

use inbox_core::PendingState::{Running, Waiting};
use inbox_core::{ConsumerGroup, PendingMessage, Take};

use super::Rows;
use super::row::{Row, ticks};
use crate::step1_required::DbResult;
use crate::step5_speed;

/// The token of a running message that nobody holds.
const NO_HOLDER: i64 = 0;

pub(super) fn take(rows: &mut Rows, group: &ConsumerGroup, take: Take) -> DbResult<Vec<PendingMessage>> {
    // These are few: at most as many as the consumers work on at once.
    let running: Vec<Row> = rows.by_time(group, Running, i64::MAX)?.collect::<DbResult<_>>()?;
    let mut chosen = choose(rows, group, take, &running)?;
    step5_speed::add_followers(rows, &mut chosen, take)?; // Step 5

    let (mut taken, mut bytes) = (Vec::new(), 0);
    for mut row in chosen {
        // Step 5
        if bytes >= take.bytes {
            break;
        }
        let previous = std::mem::replace(&mut row.pending.state, Running);
        rows.lease(&mut row, take.lease)?;
        let mut pending = rows.with_content(row)?;
        // From the previous state, the consumer sees whether the last attempt was interrupted.
        pending.state = previous;
        bytes += pending.message.payload.len();
        taken.push(pending);
    }

    // A key has one holder. Its other leases have expired, but their holders could still settle them.
    for mut row in running {
        let has_its_key =
            |taken: &PendingMessage| row.queue().is_some() && taken.ordering_key.as_deref() == row.queue();
        let is_it = |taken: &PendingMessage| taken.message.id == row.pending.message.id;
        if taken.iter().any(has_its_key) && !taken.iter().any(is_it) {
            row.pending.message.token = NO_HOLDER;
            rows.put(&row)?;
        }
    }
    Ok(taken)
}

/// Chooses interrupted messages, and then waiting ones in the order in which they became due.
///
/// This passes over each due message that waits for its key. If your keys can have long queues, keep such messages out of
/// the index until it is their turn.
fn choose(rows: &Rows, group: &ConsumerGroup, take: Take, running: &[Row]) -> DbResult<Vec<Row>> {
    let interrupted = running.iter().filter(|row| row.is_due(rows.now)).cloned().map(Ok);
    let mut chosen = Vec::new();
    for row in interrupted.chain(rows.by_time(group, Waiting, ticks(rows.now))?) {
        if chosen.len() == take.limit as usize {
            break;
        }
        let row = row?;
        if !has_its_turn(rows, &row, running)? {
            continue;
        }
        // It may have crashed its process, and must not do that to other messages.
        if row.is_held() && take.isolates_interrupted {
            return Ok(vec![row]);
        }
        chosen.push(row);
    }
    Ok(chosen)
}

/// It is not enough to be the first of a key, because a retry can put a dead letter in front of a running message.
fn has_its_turn(rows: &Rows, row: &Row, running: &[Row]) -> DbResult<bool> {
    let Some(key) = row.queue() else { return Ok(true) };
    let holds_key =
        |other: &Row| other.queue() == Some(key) && other.pending.message.token != NO_HOLDER && !other.is_due(rows.now);
    let first = rows.queue(&row.pending.group, key, 1)?;
    Ok(first.iter().any(|first| first.position == row.position) && !running.iter().any(holds_key))
}
