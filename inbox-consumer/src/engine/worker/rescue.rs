//! Saves messages that we cannot leave to a redelivery, because their transaction [ended early](super::early_end).
//!
//! For example, a handler's `COMMIT` also commits the records of later messages in the batch. Those messages have not
//! run, yet their redeliveries would be skipped as duplicates. Other messages may have committed some of their effects,
//! which a redelivery would repeat.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use inbox_core::{
    Claim, Delivery, Error, ErrorKind, Pending, PendingChange, PendingMessage, PendingState, Result, Revision,
    for_consumers,
};

use super::early_end::mark_aliases_processed;
use crate::engine::counts::{LiveCounts, Reordering};
use crate::engine::job::{Job, Origin, ParkReason};
use crate::engine::parts::Shard;
use crate::engine::store::{AnyInbox, AnyTx, with_store_timeout};

/// Stores a message as a dead letter, after its transaction [ended early](crate::engine::job::Progress::Stranded), for
/// example through a handler's own `COMMIT`.
///
/// If the message cannot have had any effects, we then retry the dead letter immediately.
pub(super) async fn rescue(
    shard: &Shard,
    store: &dyn Pending<Tx = AnyTx>,
    counts: &LiveCounts,
    job: &mut Job,
    mut error: Error,
) -> Result<ParkReason> {
    let mut parked = park(shard, store, job, &error).await?;
    if matches!(parked, ParkResult::MayHaveRun) {
        error = maybe_retried_error();
        parked = park(shard, store, job, &error).await?;
    }
    if let ParkResult::Rejected(rejection) = parked {
        counts.payload_dropped(job, &rejection);
        error = payload_dropped_error(&error, &rejection);
        job.pending.message.payload = Vec::new();
        if let ParkResult::Rejected(rejection) = park(shard, store, job, &error).await? {
            return Err(rejection);
        }
    }
    mark_aliases_processed(shard, job.aliases).await?;
    if error.may_have_effects() {
        counts.failed(job, &error);
        return Ok(ParkReason::Dead);
    }
    let retry = || with_store_timeout(&shard.inbox, retry_unchanged(store, &job.pending));
    shard.health.retry_during_shutdown(retry).await?;
    if job.origin == Origin::Store && job.key().is_some() {
        counts.out_of_order(job, Reordering::EarlyCommit);
    }
    Ok(ParkReason::Unattempted)
}

enum ParkResult {
    Stored,
    /// Nothing was stored. We were about to store the message as safe to retry, but an operator may have run it in the
    /// meantime.
    MayHaveRun,
    /// The store is healthy, but rejects this message.
    Rejected(Error),
}

/// Stores the message as a dead letter, even if its id is already recorded as processed.
///
/// Keeps retrying even during shutdown. If we gave up, a redelivery would be skipped as a duplicate or would repeat the
/// message's effects.
async fn park(shard: &Shard, store: &dyn Pending<Tx = AnyTx>, job: &mut Job, cause: &Error) -> Result<ParkResult> {
    // Use the `Dead` state even if the message is safe to retry. If the commit's response is lost, we repeat this
    // write. A `Waiting` message could be processed by another consumer in between, and our second write would make it
    // run again.
    job.pending.state = PendingState::Dead;
    job.pending.lane = job.fresh_lane().to_string();
    job.set_error(cause);
    // Whether an operator may already be able to see the message, and therefore to retry it.
    let may_be_visible = AtomicBool::new(cause.has_traces());
    let park = || async {
        let needs_proof = may_be_visible.load(Ordering::Relaxed) && !cause.may_have_effects();
        let parked = try_to_park(&shard.inbox, store, job, needs_proof).await;
        if matches!(&parked, Err(error) if error.kind() == ErrorKind::OutcomeUnknown) {
            may_be_visible.store(true, Ordering::Relaxed);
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
) -> Result<ParkResult> {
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
        // Check that no operator has retried the message. We read its row with `replace`, which deletes and returns the
        // row, because that blocks an operator's retry until we commit. A plain read could be outdated by then.
        let previous = with_store_timeout(inbox, store.replace(&mut tx, &key, None)).await?;
        if !previous
            .is_some_and(|previous| is_unchanged(&previous, &job.pending) || is_early_commit_marker(&previous, job))
        {
            for_consumers::roll_back(inbox, tx).await?;
            return Ok(ParkResult::MayHaveRun);
        }
    }
    let stored = async {
        with_store_timeout(inbox, store.park_batch(&mut tx, &[(&job.pending, Duration::ZERO)])).await?;
        for_consumers::commit(inbox, tx).await
    };
    match stored.await {
        Ok(()) => Ok(ParkResult::Stored),
        Err(error) if error.is_retryable() || matches!(error.kind(), ErrorKind::OutcomeUnknown | ErrorKind::Denied) => {
            Err(error)
        }
        Err(rejection) => {
            with_store_timeout(inbox, inbox.probe()).await?;
            Ok(ParkResult::Rejected(rejection))
        }
    }
}

/// Queues the dead letter `parked` for a retry, unless its row has changed since we wrote it.
///
/// A changed row means that an operator, or an earlier call of this function, has already retried the message. That run
/// may have had effects, so another retry is unsafe.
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

/// Returns whether `found` is a dead letter that the store itself created for this job.
///
/// Some stores [do that](Error::with_traces) to a dequeued message when a handler runs its own `COMMIT`. They leave the
/// message's fencing token unchanged, or add one to it.
fn is_early_commit_marker(found: &PendingMessage, job: &Job) -> bool {
    let changes = found.message.token.wrapping_sub(job.message().token);
    job.origin == Origin::Store && found.state == PendingState::Dead && matches!(changes, 0 | 1)
}

fn maybe_retried_error() -> Error {
    let text =
        "the handler of another message has committed this one's record, and an operator may have retried it since";
    Error::new(ErrorKind::OutcomeUnknown, text).with_possible_effects()
}

fn payload_dropped_error(cause: &Error, rejection: &Error) -> Error {
    let text = format!(
        "{}; the payload is not stored ({rejection}), so to process the message again, discard it, forget it and \
         publish it again",
        cause.details()
    );
    // `with_possible_effects` also keeps operators from retrying the message without its payload.
    Error::new(cause.kind(), text).with_possible_effects()
}
