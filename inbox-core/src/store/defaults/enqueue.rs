//! Default enqueue implementations, built on `try_claim` and `park_batch`.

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
    let Some(enqueues) = store.unfinished_enqueues(tx) else {
        let why = "this store cannot enqueue messages, because a commit after a failed enqueue could lose the message; \
                   nothing was written; implement `Transactions::unfinished_enqueues`";
        return Err(Error::new(ErrorKind::Unsupported, why));
    };
    enqueues.begin();
    let result = match store.try_claim(tx, &message.group, message.delivery()).await? {
        Claim::Duplicate(record) => Enqueued::duplicate_of(message, record),
        Claim::InFlight(_) => Err(Error::not_enqueued(&message.key())),
        Claim::New if pending.park_batch(tx, &[(message, delay)]).await? == [true] => Ok(Enqueued::New),
        // The claim inserted a deduplication record, but `park_batch` did not store the message. Committing now would
        // lose the message, and we cannot undo the claim alone. Return without marking the enqueue as finished, so that
        // the store rejects the commit.
        Claim::New => return Err(Error::not_enqueued(&message.key())),
    };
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
