//! The operations that the law tries.

use std::time::Duration;

use inbox_core::PendingState::{Dead, Leased, Running, Waiting};
use inbox_core::{MessageId, PendingMessage};

use crate::consumer::Consumer;
use crate::context::Check;
use crate::operation::Operation::{
    self, Acquire, Block, Cancel, Discard, Enqueue, Fail, Finish, Forget, Park, Postpone, Process, Purge, Release,
    Renew, Repair, Restore, Retry, Set, Settle, Take, TakeFor,
};
use crate::pending::{EXPIRED, HOUR, LONG};

const NOW: Duration = Duration::ZERO;

/// They lead a message through each change of its state, which chance would not. The number says which message is meant.
#[rustfmt::skip]
pub(super) const SCRIPTS: [&[(usize, Operation)]; 4] = [
    // The first of two messages with one key.
    &[
        (1, Park(Waiting, true)), (0, Enqueue(NOW)),
        (1, Take), (1, Fail(Some(HOUR))), (1, Retry),
        (1, Take), (1, Release),
        (1, Take), (1, Postpone(HOUR)), (1, Repair),
        (1, Take), (1, Block), (1, Discard), (1, Retry),
        (1, Take), (1, Settle), (0, Take), (0, Finish), (0, Forget),
    ],
    // What operators can do with a message that has used attempts, and what they cannot.
    &[
        (0, Park(Waiting, false)), (0, TakeFor(EXPIRED)), (0, Retry), (0, Discard), (0, Purge),
        (0, TakeFor(HOUR)), (0, Renew(LONG)), (0, Release), (0, Acquire(LONG)),
        (0, Take), (0, Postpone(NOW)), (0, Take), (0, Fail(None)), (0, Enqueue(NOW)),
        (0, Discard), (0, Restore), (0, Repair), (0, Discard), (0, Repair), (0, Cancel), (0, Purge),
    ],
    // A message that the broker still has.
    &[
        (0, Acquire(EXPIRED)), (0, Acquire(HOUR)), (0, Renew(LONG)), (0, Retry), (0, Discard), (0, Forget), (0, Purge),
        (0, Release), (0, Take), (0, Acquire(LONG)), (0, Settle), (0, Forget),
        (0, Acquire(LONG)), (0, Fail(Some(NOW))), (0, Park(Dead, true)), (0, Discard), (0, Forget),
        (0, Park(Dead, false)), (0, Discard), (0, Purge),
    ],
    // A timer, and a record with an answer.
    &[(0, Set(NOW)), (0, Take), (0, Fail(None)), (0, Set(HOUR)), (0, Cancel), (0, Process), (0, Forget)],
];

/// Takes and parks are more frequent, because most others need them.
#[rustfmt::skip]
pub(super) const RANDOM: &[Operation] = &[
    Process, Park(Waiting, false), Park(Waiting, true), Park(Waiting, true), Park(Dead, true), Enqueue(NOW),
    Take, Take, Take, Take, TakeFor(EXPIRED), Acquire(EXPIRED), Acquire(LONG),
    Settle, Finish, Renew(LONG), Fail(None), Fail(Some(NOW)), Fail(Some(HOUR)), Release, Postpone(HOUR), Block,
    Retry, Discard, Restore, Repair, Cancel, Forget, Purge,
];

/// Leaves out what the contract lets stores do in different ways.
pub(super) async fn is_specified(operation: Operation, id: MessageId, model: &Consumer) -> Check<bool> {
    let rows = model.pending()?.list_pending(&model.group, None, None, 10).await?;
    let now = model.now().await?;
    let is_due = |row: &PendingMessage| row.available_at <= Some(now);
    let leased = rows.iter().find(|row| row.message.id == id && row.state == Leased);
    let active = rows.iter().filter(|row| matches!(row.state, Waiting | Running));
    Ok(match operation {
        TakeFor(_) => active.count() == 1,
        // A message that loses its lease to an earlier one with its key may be called waiting or running.
        Take => {
            let mut followers = active.filter(|row| row.ordering_key.is_some()).skip(1);
            !followers.any(|row| row.state == Running && is_due(row))
        }
        // A failed lease may keep a park out until it is due.
        Park(..) => leased.is_none_or(|row| row.error.is_empty() || is_due(row)),
        Process | Enqueue(_) | Finish | Fail(None) | Block | Postpone(_) => leased.is_none(),
        _ => true,
    })
}
