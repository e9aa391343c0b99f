//! Default enqueue implementations, built on `try_claim` and `park`.

use std::mem;
use std::time::Duration;

use crate::claim::Claim;
use crate::error::{Error, ErrorKind, Result};
use crate::store::types::{Enqueued, PendingMessage, UnfinishedEnqueues};
use crate::store::{EnqueueIn, Transactions};

pub(crate) async fn claim_and_park<S: Transactions + ?Sized>(
    store: &S,
    tx: &mut S::Tx,
    message: &PendingMessage,
    delay: Duration,
) -> Result<Enqueued> {
    let Some(pending) = store.pending() else {
        let why = "this store cannot enqueue messages, because it keeps no pending messages";
        return Err(Error::new(ErrorKind::Unsupported, why));
    };
    let is_guarded = store.unfinished_enqueues(tx).map(UnfinishedEnqueues::begin).is_some();
    let warning = WarnOnDrop((!is_guarded).then_some(message));
    let result = match store.try_claim(tx, &message.group, message.delivery()).await? {
        Claim::Duplicate(record) => Enqueued::duplicate_of(message, record),
        Claim::InFlight(_) => Err(Error::not_enqueued(&message.key())),
        Claim::New if pending.park(tx, message, delay).await? => Ok(Enqueued::New),
        // The claim inserted a deduplication record, but `park` did not store the message. Committing now would lose
        // the message, and we cannot undo the claim alone. Return without marking the enqueue as finished, so that the
        // store rejects the commit. If the store has no such check, `warning` logs the problem.
        Claim::New => return Err(Error::not_enqueued(&message.key())),
    };
    mem::forget(warning);
    track_enqueue(store, tx, UnfinishedEnqueues::finish);
    result
}

pub(crate) async fn one_by_one<S: EnqueueIn<T> + ?Sized, T: Send>(
    store: &S,
    tx: &mut T,
    messages: &[(&PendingMessage, Duration)],
) -> Result<Vec<Result<Enqueued>>> {
    let mut results = Vec::with_capacity(messages.len());
    for &(message, delay) in messages {
        match store.enqueue_in(tx, message, delay).await {
            Err(error) if error.kind() != ErrorKind::PayloadMismatch => return Err(error),
            result => results.push(result),
        }
    }
    Ok(results)
}

/// Increments (`begin`) or decrements (`finish`) the count of enqueues that are in progress in `tx`. A nonzero count
/// makes the commit fail. Does nothing if the store keeps no such count.
pub(crate) fn track_enqueue<S: Transactions + ?Sized>(store: &S, tx: &mut S::Tx, step: fn(&mut UnfinishedEnqueues)) {
    if let Some(enqueues) = store.unfinished_enqueues(tx) {
        step(enqueues);
    }
}

/// A drop guard that logs a warning if an enqueue fails or is cancelled halfway. Committing the transaction could then
/// lose the message. Used only for stores that cannot reject that commit, because they do not implement
/// `unfinished_enqueues`.
struct WarnOnDrop<'m>(Option<&'m PendingMessage>);

impl Drop for WarnOnDrop<'_> {
    fn drop(&mut self) {
        if let Some(PendingMessage { group, message, .. }) = self.0 {
            tracing::warn!(
                code = "enqueue_incomplete",
                %group, message_id = message.original_id,
                help = "The application must roll back the transaction, so check its error handling. This custom store \
                        cannot refuse the commit, because it does not implement `unfinished_enqueues`.",
                "an enqueue failed or was canceled; committing its transaction could lose the message, and a retry \
                 would be skipped"
            );
        }
    }
}
