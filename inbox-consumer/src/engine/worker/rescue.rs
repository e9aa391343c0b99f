//! Saves a message whose transaction has [ended early](super::early_end), so that no redelivery can help it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use inbox_core::{
    Claim, Delivery, Error, ErrorKind, Pending, PendingChange, PendingMessage, PendingState, Result, Revision,
    for_consumers,
};

use super::early_end::account_for;
use crate::engine::counts::LiveCounts;
use crate::engine::job::late_id::next_error;
use crate::engine::job::{Job, Origin, Parking};
use crate::engine::parts::Shard;
use crate::engine::store::{AnyInbox, AnyTx, with_store_timeout};

/// Stores a [stranded](crate::engine::job::Progress::Stranded) message: as a dead letter if it may have effects, and
/// otherwise to run next.
pub(super) async fn rescue(
    shard: &Shard,
    store: &dyn Pending<Tx = AnyTx>,
    counts: &LiveCounts,
    job: &mut Job,
    mut error: Error,
) -> Result<Parking> {
    let mut parked = park(shard, store, job, &error).await?;
    if matches!(parked, Parked::MayHaveRun) {
        error = perhaps_retried();
        parked = park(shard, store, job, &error).await?;
    }
    if let Parked::Refused(refusal) = parked {
        counts.not_stored(job, &refusal);
        error = without_payload(&error, &refusal);
        job.pending.message.payload = Vec::new();
        if let Parked::Refused(refusal) = park(shard, store, job, &error).await? {
            return Err(refusal);
        }
    }
    account_for(shard, job.aliases).await?;
    if error.may_have_effects() {
        counts.failed(job, &error);
        return Ok(Parking::Dead);
    }
    let retry = || with_store_timeout(&shard.inbox, retry_unchanged(store, &job.pending));
    shard.health.retry_during_shutdown(retry).await?;
    if job.origin == Origin::Store && job.key().is_some() {
        counts.out_of_order(job, "a handler's commit has moved it to the end of its key");
    }
    Ok(Parking::Unattempted)
}

enum Parked {
    Stored,
    /// The dead letter would call a retry safe, but nothing proves that any more.
    MayHaveRun,
    /// The store works, but refuses this message.
    Refused(Error),
}

/// Parks a message whether it has a record or not. The broker cannot help it any more, so this outlasts the shutdown.
async fn park(shard: &Shard, store: &dyn Pending<Tx = AnyTx>, job: &mut Job, cause: &Error) -> Result<Parked> {
    // As a dead letter, because that can be repeated if the commit has no answer. Another consumer could process a waiting
    // message in between.
    job.pending.state = PendingState::Dead;
    job.pending.error = next_error(&job.pending, cause);
    let operators_may_see_it = AtomicBool::new(cause.has_traces());
    let park = || async {
        let needs_proof = operators_may_see_it.load(Ordering::Relaxed) && !cause.may_have_effects();
        let parked = try_to_park(&shard.inbox, store, job, needs_proof).await;
        if matches!(&parked, Err(error) if error.kind() == ErrorKind::OutcomeUnknown) {
            operators_may_see_it.store(true, Ordering::Relaxed);
        }
        parked
    };
    shard.health.retry_during_shutdown(park).await
}

async fn try_to_park(
    inbox: &AnyInbox,
    store: &dyn Pending<Tx = AnyTx>,
    job: &Job,
    needs_proof: bool,
) -> Result<Parked> {
    let key = job.pending.key();
    let mut deliveries = vec![key.id().into()];
    deliveries.extend(job.aliases.deliveries(Delivery::new));
    let (mut tx, claims) = for_consumers::begin_limited(inbox, &deliveries, Duration::ZERO).await?;
    if claims.iter().any(|claim| matches!(claim, Ok(Claim::InFlight(_)))) {
        return Err(Error::new(
            ErrorKind::Conflict,
            "another transaction has claimed the message",
        ));
    }
    let is_unfinished = claims[0].as_ref().is_err_and(Error::may_have_effects);
    if needs_proof && !is_unfinished {
        // Only `replace` keeps a retry away until the commit, so `find_pending` would prove nothing.
        let previous = if store.can_replace() {
            with_store_timeout(inbox, store.replace(&mut tx, &key, None)).await?
        } else {
            None
        };
        if !previous.is_some_and(|previous| is_unchanged(&previous, &job.pending) || is_trace(&previous, job)) {
            for_consumers::roll_back(inbox, tx).await?;
            return Ok(Parked::MayHaveRun);
        }
    }
    let stored = async {
        with_store_timeout(inbox, store.park(&mut tx, &job.pending, Duration::ZERO)).await?;
        for_consumers::commit(inbox, tx).await
    };
    match stored.await {
        Ok(()) => Ok(Parked::Stored),
        Err(error) if error.is_retryable() || matches!(error.kind(), ErrorKind::OutcomeUnknown | ErrorKind::Denied) => {
            Err(error)
        }
        Err(refusal) => {
            with_store_timeout(inbox, inbox.probe()).await?;
            Ok(Parked::Refused(refusal))
        }
    }
}

/// An earlier call or an operator may have retried the dead letter, and that run may have left effects.
async fn retry_unchanged(store: &dyn Pending<Tx = AnyTx>, parked: &PendingMessage) -> Result<()> {
    let found = store.find_pending(&parked.key()).await?;
    if let Some(found) = found.filter(|found| is_unchanged(found, parked)) {
        let revisions = [Revision::from(&found)];
        store
            .change_batch(&parked.group, PendingChange::Retry, &revisions)
            .await?;
    }
    Ok(())
}

fn is_unchanged(found: &PendingMessage, parked: &PendingMessage) -> bool {
    found.state == parked.state && found.error == parked.error
}

/// Returns whether this is the dead letter that the job's own transaction [has left](Error::with_traces).
fn is_trace(found: &PendingMessage, job: &Job) -> bool {
    let changes = found.message.token.wrapping_sub(job.message().token);
    job.origin == Origin::Store && found.state == PendingState::Dead && matches!(changes, 0 | 1)
}

fn perhaps_retried() -> Error {
    let text =
        "the handler of another message has committed this one's record, and an operator may have retried it since";
    Error::new(ErrorKind::OutcomeUnknown, text).with_possible_effects()
}

fn without_payload(cause: &Error, refusal: &Error) -> Error {
    let text = format!(
        "{}; the payload is not stored ({refusal}), so to process the message again, discard it, forget it and \
         publish it again",
        cause.details()
    );
    // The flag also keeps operators from running it without its payload.
    Error::new(cause.kind(), text).with_possible_effects()
}
