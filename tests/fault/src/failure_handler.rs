//! The routes of a run with `--failure-handlers`.
//!
//! The failure handler writes its effect to the same ledger as the handler. The usual check therefore reports a message
//! for which both have committed, or neither, and a failure handler that runs out of order.

use std::sync::Arc;
use std::time::Duration;

use inbox::{BoxError, Failed, Message, Route, Routes};
use tokio::time::sleep;

use crate::handler::{Handler, event_of};
use crate::ledger::Ledger;
use crate::workload::id_of;

/// The `invoice` of a failure handler's effect.
pub(crate) const CANCELED: i64 = -1;

const ATTEMPTS: u32 = 3;

pub(crate) fn routes<S: Ledger>(handler: Arc<Handler<S>>) -> Routes<S::Tx, Arc<Handler<S>>> {
    Routes::new(handler)
        .on(Route::subject(">").attempts(ATTEMPTS), handle::<S>)
        .or_else(cancel::<S>)
}

/// Behaves like the usual handler, but 30% of the messages also fail in three of four attempts.
async fn handle<S: Ledger>(
    tx: &mut S::Tx,
    (): (),
    handler: &Arc<Handler<S>>,
    message: &Message,
) -> Result<(), BoxError> {
    handler.handle(tx, message).await?;
    if event_of(message)?.luck >= 70 && fastrand::u8(..4) > 0 {
        return Err("the attempt fails at random".into());
    }
    Ok(())
}

/// Fails in one of four calls. The operator then retries the dead letter, and the handler may succeed after all.
async fn cancel<S: Ledger>(tx: &mut S::Tx, failed: Failed<Message>, handler: &Arc<Handler<S>>) -> Result<(), BoxError> {
    let mut event = event_of(&failed.payload)?;
    tracing::info!(failed.was_interrupted, %failed.error, "canceling {}", id_of(event.number));
    if handler.group.is_ordered() {
        S::increment(tx, event.key).await?;
    }
    event.invoice = CANCELED;
    S::append(tx, handler.group, event).await?;
    // Failures are rare, so this transaction must stay open longer than the handler's for faults to hit it.
    sleep(Duration::from_millis(150)).await;
    if fastrand::u8(..4) == 0 {
        return Err("the failure handler fails at random".into());
    }
    Ok(())
}
