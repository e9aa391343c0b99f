//! The operation sequences for the model-based test.

use std::time::Duration;

use inbox_core::PendingState::{Dead, Leased, Running, Waiting};
use inbox_core::{MessageId, PendingMessage};

use crate::consumer::Consumer;
use crate::context::Check;
use crate::operation::LANE;
use crate::operation::Operation::{
    self, Acquire, Block, Cancel, Discard, Enqueue, Fail, Finish, Forget, Mark, Move, Park, ParkIn, Process, Purge,
    Release, Renew, Repair, Restore, Retry, Set, Settle, Take, TakeFor, TakeFrom,
};
use crate::pending::{EXPIRED, HOUR, LONG};

const NOW: Duration = Duration::ZERO;

const NAMED: Operation = TakeFrom(&[LANE]);
const BOTH: Operation = TakeFrom(&[LANE, ""]);

/// Scripted sequences that cover every state transition, which random sequences are unlikely to do. Each step pairs a
/// message's index with the operation to apply to it.
#[rustfmt::skip]
pub(super) const SCRIPTS: [&[(usize, Operation)]; 5] = [
    // The first of two messages that share an ordering key.
    &[
        (1, Park(Waiting, true)), (0, Enqueue(NOW)),
        (1, Take), (1, Fail(Some(HOUR))), (1, Retry),
        (1, Take), (1, Release),
        (1, Take), (1, Move("", HOUR)), (1, Repair),
        (1, Take), (1, Block), (1, Discard), (1, Retry),
        (1, Take), (1, Settle), (0, Take), (0, Finish), (0, Forget),
    ],
    // Three messages that share an ordering key, and start in alternating lanes.
    &[
        (0, ParkIn(LANE)), (1, Enqueue(NOW)), (2, ParkIn(LANE)), (1, Take),
        (0, NAMED), (0, Move("", NOW)), (2, NAMED), (0, Take), (0, Settle),
        (1, BOTH), (1, Move(LANE, NOW)), (1, Discard), (2, NAMED), (1, Retry), (2, Block), (1, BOTH),
    ],
    // Operator actions, both allowed and rejected, on a message that has already used attempts.
    &[
        (0, Park(Waiting, false)), (0, TakeFor(EXPIRED)), (0, Retry), (0, Discard), (0, Purge),
        (0, TakeFor(HOUR)), (0, Renew(LONG)), (0, Release), (0, Acquire(LONG)),
        (0, Take), (0, Mark), (0, Fail(None)), (0, Enqueue(NOW)),
        (0, Discard), (0, Restore), (0, Repair), (0, Discard), (0, Repair), (0, Cancel), (0, Purge),
    ],
    // A message that stays at the broker, so that the store at first holds only its lease (`Acquire`).
    &[
        (0, Acquire(EXPIRED)), (0, Acquire(HOUR)), (0, Renew(LONG)), (0, Retry), (0, Discard), (0, Forget), (0, Purge),
        (0, Release), (0, Take), (0, Acquire(LONG)), (0, Settle), (0, Forget),
        (0, Acquire(LONG)), (0, Fail(Some(NOW))), (0, Park(Dead, true)), (0, Discard), (0, Forget),
        (0, Park(Dead, false)), (0, Discard), (0, Purge),
    ],
    // A timer, and then a record with a stored answer.
    &[(0, Set(NOW)), (0, Take), (0, Fail(None)), (0, Set(HOUR)), (0, Cancel), (0, Process), (0, Forget)],
];

/// The operations that random sequences draw from. `Park` (store a message) and `Take` (dequeue) appear several times,
/// because most other operations need a stored or leased message.
#[rustfmt::skip]
pub(super) const RANDOM: &[Operation] = &[
    Process, Park(Waiting, false), Park(Waiting, true), ParkIn(LANE), Park(Dead, true), Enqueue(NOW),
    Take, BOTH, BOTH, NAMED, TakeFor(EXPIRED), Acquire(EXPIRED), Acquire(LONG),
    Settle, Finish, Renew(LONG), Fail(None), Fail(Some(NOW)), Fail(Some(HOUR)), Release, Block,
    Move(LANE, NOW), Move("", HOUR), Mark, Retry, Discard, Restore, Repair, Cancel, Forget, Purge,
];

/// Returns whether the store contract fully specifies the outcome of `operation` in the model's current state. We skip
/// operations on which correct stores may differ.
pub(super) async fn is_specified(operation: Operation, id: MessageId, model: &Consumer) -> Check<bool> {
    let rows = model.pending()?.list_pending(&model.group, None, None, 10).await?;
    let now = model.now().await?;
    let is_due = |row: &PendingMessage| row.available_at <= Some(now);
    let leased = rows.iter().find(|row| row.message.id == id && row.state == Leased);
    let active = rows.iter().filter(|row| matches!(row.state, Waiting | Running));
    Ok(match operation {
        TakeFor(_) => active.count() == 1,
        // Dequeuing a message revokes the expired leases of the later messages with its ordering key. Stores differ in
        // how they show such a lease, so we skip the dequeue.
        Take | TakeFrom(_) => {
            let mut followers = active.filter(|row| row.ordering_key.is_some()).skip(1);
            !followers.any(|row| row.state == Running && is_due(row))
        }
        // Suppose that a message leased with `acquire` has failed, and its retry delay has not passed. Stores may
        // either accept or reject `Park` (storing the message for later), so we skip it.
        Park(..) | ParkIn(_) => leased.is_none_or(|row| row.error.is_empty() || is_due(row)),
        Process | Enqueue(_) | Finish | Fail(None) | Block | Move(..) | Mark => leased.is_none(),
        _ => true,
    })
}
