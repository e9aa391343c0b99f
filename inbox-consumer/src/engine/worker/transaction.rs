//! The statements that the inbox itself runs in a batch's transaction. They *claim* messages (record their ids), *park*
//! messages (store them to run later, or as dead letters), and commit or roll back.
//!
//! The result for each message goes into its job's [`Progress`].

use std::collections::HashSet;
use std::time::Duration;

use inbox_core::for_consumers::queue::StartMark;
use inbox_core::for_consumers::{self, is_early_end};
use inbox_core::{
    Claim, Delivery, EarlyEnd, Error, ErrorKind, PendingMessage, PendingState, Resolution, Result, Transactions,
};

use super::duplicates;
use super::guard::classify;
use super::id_collision::{resolve_mismatches, restore_collision_ids, restore_former_ids};
use crate::broker::aliases;
use crate::engine::job::conflicts::is_contention;
use crate::engine::job::decision::TxOutcome;
use crate::engine::job::{Job, Origin, ParkReason, PayloadMatch, Progress, Task};
use crate::engine::options::{Comparison, Options};
use crate::engine::parts::commits::NextTransactions;
use crate::engine::parts::{Parts, Shard};
use crate::engine::store::{AnyInbox, AnyTx, with_store_timeout};

/// Why a transaction was not committed.
pub(super) enum Abort {
    /// At least one message cannot run in this transaction. Usually its job's [`Progress`] says why. The exception is a
    /// message that an earlier handler in the batch cancelled.
    Messages,
    /// Application code failed: either a handler, or the step that runs before the transaction.
    Application(Error),
    /// A handler failed, for example by timing out, and the store did not confirm the rollback.
    RollbackUnconfirmed(Error),
    Store(Error),
}

impl Abort {
    /// Converts the error of a store request between two handlers.
    ///
    /// An earlier handler may have sent its own `COMMIT` or `ROLLBACK`. [`roll_back`] reports that only for
    /// `Application`, so we use that variant even though the error came from the store.
    pub(super) fn between_handlers(inbox: &AnyInbox, error: Error) -> Self {
        Self::Application(classify(inbox, error.into()))
    }

    /// Returns the error if the abort was caused by contention with another transaction, and a rerun is safe.
    pub(super) fn conflict(&self) -> Option<&Error> {
        match self {
            Self::Application(error) if is_contention(error) && !error.may_have_effects() => Some(error),
            Self::Store(error) if error.kind() == ErrorKind::Conflict && !is_early_end(error) => Some(error),
            _ => None,
        }
    }
}

impl From<Error> for Abort {
    fn from(error: Error) -> Self {
        Self::Store(error)
    }
}

/// Begins the transaction and claims each job's message, so that no other consumer can process it.
///
/// - For a message from the broker, the claim inserts a record of its id.
/// - For a message that was dequeued from the store, the claim deletes its row from the queue.
///
/// `inbox` is the shard's inbox, or a copy with other [claim counts](inbox_core::Inbox::counts).
pub(super) async fn begin_and_claim(
    shard: &Shard,
    inbox: &AnyInbox,
    options: &Options,
    next: &NextTransactions,
    jobs: &mut [Job],
) -> Result<AnyTx, Abort> {
    let has_former_id = |job: &Job| job.aliases.former_ids().next().is_some();
    if jobs.iter().any(has_former_id) {
        let with_former_id = jobs.iter_mut().filter(|job| has_former_id(job)).collect();
        Box::pin(restore_former_ids(shard, with_former_id)).await?;
    }
    let reused_ids = &shard.reused_ids;
    let is_from_broker = |job: &Job| job.origin != Origin::Store;
    if reused_ids.looks_up_collisions() && jobs.iter().any(is_from_broker) {
        let from_broker = jobs.iter_mut().filter(|job| is_from_broker(job)).collect();
        Box::pin(restore_collision_ids(shard, from_broker)).await?;
    }
    let deliveries = deliveries(reused_ids.comparison(), jobs);
    let (tx, mut claims) = match next.take(jobs).await {
        Some(tx) => for_consumers::claim(inbox, tx?, &deliveries).await?,
        None => for_consumers::begin_limited(inbox, &deliveries, max_handler_timeout(options, jobs)).await?,
    };
    let mut alias_claims = claims.split_off(jobs.len()).into_iter();
    let mut mismatches = Vec::new();
    for (index, (job, claim)) in jobs.iter_mut().zip(claims).enumerate() {
        let others = alias_claims.by_ref().take(job.aliases.count());
        let claim = others.fold(claim, aliases::combine);
        job.progress = match claim {
            Ok(Claim::New) => Progress::Claimed,
            Ok(Claim::Duplicate(record)) => Progress::Duplicate(PayloadMatch::of(deliveries[index], record)),
            Ok(Claim::InFlight(_)) if job.origin == Origin::Store => Progress::LeaseLost,
            Ok(Claim::InFlight(in_flight)) => Progress::InFlight(in_flight.retry_after),
            // During an earlier delivery, a handler ran its own `COMMIT` and left this message unfinished. Some of its
            // effects may be stored, so make it a dead letter instead of running it again.
            Err(error) if error.may_have_effects() => {
                job.task = Task::Park(ParkReason::Dead);
                job.set_error(&error);
                Progress::Claimed
            }
            Err(error) if error.kind() == ErrorKind::PayloadMismatch => {
                mismatches.push(index);
                Progress::Untouched
            }
            Err(error) => Progress::Failed(error),
        };
    }
    duplicates::apply_claims(jobs, alias_claims);
    let can_proceed = |job: &Job| match job.progress {
        Progress::Claimed | Progress::Duplicate(_) => true,
        // Another consumer is processing this message, so we can nack it and commit the rest. That is unsafe if the
        // message has aliases (additional ids). The commit could record one of its ids although we never ran it.
        Progress::InFlight(_) => job.can_nack() && job.aliases.count() == 0,
        _ => false,
    };
    if jobs.iter().all(can_proceed) {
        return Ok(tx);
    }
    let abort = roll_back(inbox, tx, Abort::Messages).await;
    if !mismatches.is_empty() {
        let indexed = jobs.iter_mut().enumerate();
        let jobs = indexed.filter_map(|(index, job)| mismatches.contains(&index).then_some(job));
        let jobs = jobs.collect();
        Box::pin(resolve_mismatches(shard, jobs)).await?;
    }
    Err(abort)
}

/// Claims the batch and looks up its ordering keys, then rolls back. Only the jobs whose handler would run stay
/// [`Claimed`](Progress::Claimed).
///
/// We claim instead of querying, so that the result matches that of the batch's real transaction. A claim also finds
/// aliases, a message that waits for a retry, and a duplicate within the batch.
pub(super) async fn preview(
    shard: &Shard,
    options: &Options,
    next: &NextTransactions,
    jobs: &mut [Job],
) -> Result<(), Abort> {
    // The real transaction repeats these claims, so keep them out of the application's counts.
    let inbox = &shard.inbox.for_group(shard.inbox.group().clone())?;
    let mut tx = begin_and_claim(shard, inbox, options, next, jobs).await?;
    let blocked = blocked_keys(inbox, &mut tx, jobs).await;
    // Nothing is to be stored, so the results hold even if the rollback fails.
    let _ = for_consumers::roll_back(inbox, tx).await;
    let blocked = blocked?;
    for job in claimed(jobs) {
        if job.key().is_some_and(|key| blocked.contains(key)) {
            job.progress = Progress::Untouched;
        }
    }
    Ok(())
}

/// Returns every id that the batch must claim, in this order:
///
/// 1. The primary id of each job.
/// 2. The jobs' aliases: the ids that differently configured consumers derive for the same messages.
/// 3. The ids that we derived on retry for messages that arrived without one.
fn deliveries(comparison: &Comparison, jobs: &[Job]) -> Vec<Delivery> {
    let mut deliveries = Vec::with_capacity(jobs.len());
    let mut aliases = Vec::new();
    for job in jobs {
        deliveries.push(job.delivery(comparison));
        aliases.extend(job.aliases.deliveries(|id| comparison.delivery(id, job.message())));
    }
    deliveries.extend(aliases);
    deliveries.extend(duplicates::deliveries(jobs));
    deliveries
}

/// Returns the longest timeout of the handlers that may run in the transaction.
fn max_handler_timeout(options: &Options, jobs: &[Job]) -> Duration {
    let to_handle = jobs
        .iter()
        .filter(|job| matches!(job.task, Task::Handle | Task::HandleFailure(_)));
    to_handle
        .map(|job| job.timeout(options.handler_timeout))
        .max()
        .unwrap_or_default()
}

/// *Parks* the messages that must not run now, by writing them to the store's pending messages. This applies to:
///
/// - Jobs with [`Task::Park`], such as a message whose handler failed earlier.
/// - Messages from the broker that must wait behind a stored message with the same ordering key.
pub(super) async fn park(parts: &Parts, inbox: &AnyInbox, tx: &mut AnyTx, jobs: &mut [Job]) -> Result<(), Abort> {
    let Some(store) = inbox.store().pending() else {
        return Ok(());
    };
    let blocked = blocked_keys(inbox, tx, jobs).await?;

    let mut parked = Vec::new();
    let mut rows = Vec::new();
    for job in claimed(jobs) {
        let reason = match job.task {
            Task::Park(reason) => reason,
            _ if job.key().is_some_and(|key| blocked.contains(key)) => ParkReason::Unattempted,
            _ => continue,
        };
        job.progress = Progress::Parked(reason);
        rows.push(row(parts, job, reason));
        parked.push(job);
    }
    if rows.is_empty() {
        return Ok(());
    }
    let rows: Vec<(&PendingMessage, Duration)> = rows.iter().map(|(row, delay)| (row, *delay)).collect();
    let stored = with_store_timeout(inbox, store.park_batch(tx, &rows)).await?;
    let mut result = Ok(());
    for (job, _) in parked.into_iter().zip(stored).filter(|(_, is_stored)| !is_stored) {
        // The store refused this message because another consumer holds a lease on it. Abort, or we would commit the
        // record of a message that we neither ran nor stored.
        job.progress = Progress::InFlight(None);
        result = Err(Abort::Messages);
    }
    result
}

async fn blocked_keys(inbox: &AnyInbox, tx: &mut AnyTx, jobs: &[Job]) -> Result<HashSet<String>> {
    let keys = keys_to_check(jobs);
    let Some(store) = inbox.store().pending().filter(|_| !keys.is_empty()) else {
        return Ok(HashSet::new());
    };
    let blocked = with_store_timeout(inbox, store.blocked_keys(tx, inbox.group(), &keys)).await?;
    Ok(blocked.into_iter().collect())
}

/// Returns the ordering keys of messages from the broker that are about to run their handler or failure handler.
fn keys_to_check(jobs: &[Job]) -> Vec<String> {
    let is_new = |job: &&Job| {
        matches!(
            (job.origin, &job.task, &job.progress),
            (
                Origin::Broker(_),
                Task::Handle | Task::HandleFailure(_),
                Progress::Claimed
            )
        )
    };
    let mut keys: Vec<&str> = jobs.iter().filter(is_new).filter_map(|job| job.key()).collect();
    // The scheduler puts the jobs of a key next to each other.
    keys.dedup();
    keys.into_iter().map(str::to_owned).collect()
}

/// Returns the pending row to store for a message, and the delay until it is due.
fn row(parts: &Parts, job: &mut Job, reason: ParkReason) -> (PendingMessage, Duration) {
    let attempts = job.message().attempt;
    let (state, attempts, delay) = match reason {
        ParkReason::Retry(delay) => (PendingState::Waiting, attempts, delay),
        ParkReason::Postponed(delay) => (PendingState::Waiting, attempts.saturating_sub(1), delay),
        ParkReason::Throttled => (PendingState::Waiting, attempts.saturating_sub(1), Duration::ZERO),
        ParkReason::Dead => (PendingState::Dead, attempts, Duration::ZERO),
        ParkReason::InDoubt => (PendingState::Dead, 0, Duration::ZERO),
        ParkReason::Suspect | ParkReason::Unattempted => (PendingState::Waiting, 0, Duration::ZERO),
    };
    parts.note_source(job);
    if reason == ParkReason::Suspect {
        job.edit_notes(|notes| notes.mark = Some(StartMark::Started));
    }
    let mut row = job.pending.clone();
    row.state = state;
    row.message.attempt = attempts;
    if matches!(
        reason,
        ParkReason::Retry(_) | ParkReason::Postponed(_) | ParkReason::Throttled
    ) {
        row.lane = parts.waiting_lane(job).to_string();
    }
    (row, delay)
}

/// Notes in a message's record that a failure handler finishes it, or that a stored message is ignored. Success writes
/// nothing. Neither does an ignored delivery, because a consumer may ignore most of a stream.
pub(super) async fn write_outcomes(
    options: &Options,
    inbox: &AnyInbox,
    tx: &mut AnyTx,
    jobs: &[Job],
) -> Result<(), Abort> {
    for job in jobs.iter().filter(|job| matches!(job.progress, Progress::Claimed)) {
        let resolution = match (job.failure_resolution(), &job.task) {
            (Some(failure), _) => failure,
            (None, Task::Handle) if job.origin == Origin::Store && options.ignores(job.message()) => {
                Resolution::Ignored
            }
            // A failure handler's own commit may have stored its outcome before an operator retried the message.
            (None, Task::Handle)
                if job.origin == Origin::Store && job.may_handle_failure() && !job.pending.error.is_empty() =>
            {
                Resolution::Processed
            }
            _ => continue,
        };
        Box::pin(for_consumers::record_resolution(
            inbox,
            tx,
            job.message().id,
            &resolution,
        ))
        .await?;
    }
    Ok(())
}

pub(super) fn claimed(jobs: &mut [Job]) -> Vec<&mut Job> {
    jobs.iter_mut()
        .filter(|job| matches!(job.progress, Progress::Claimed))
        .collect()
}

pub(super) async fn commit(inbox: &AnyInbox, next: &NextTransactions, tx: AnyTx, jobs: &[Job]) -> Result<(), Abort> {
    if jobs
        .iter()
        .any(|job| matches!(job.progress, Progress::Handled | Progress::Parked(_)))
    {
        return Ok(next.commit(inbox, tx, jobs).await?);
    }
    // No message was handled or stored, so there is nothing to commit. The duplicates are still safe to ack, because
    // the records that they matched were committed by earlier transactions.
    let _ = next.roll_back(inbox, tx).await;
    Ok(())
}

/// Rolls back. Returns `abort`, unless the rollback's error reveals the real cause, such as a broken connection.
pub(super) async fn roll_back(inbox: &AnyInbox, tx: AnyTx, abort: Abort) -> Abort {
    match (for_consumers::roll_back(inbox, tx).await, abort) {
        (Err(ended), Abort::Application(cause))
            if matches!(ended.kind(), ErrorKind::TransactionEnded | ErrorKind::Conflict) =>
        {
            Abort::Store(ended.with_source(cause))
        }
        // No handler has failed, but a table that cannot roll back has kept their writes.
        (Err(ended), Abort::Messages) if ended.early_end() == Some(EarlyEnd::PartlyRolledBack) => Abort::Store(ended),
        // The handler failed because the transaction's own connection broke.
        (Err(broken), Abort::Application(cause)) if broken.is_retryable() && may_hide_outage(&cause) => {
            Abort::Store(broken.with_source(cause))
        }
        (Err(_), Abort::Application(cause)) if cause.kind() == ErrorKind::Handler => Abort::RollbackUnconfirmed(cause),
        (_, abort) => abort,
    }
}

/// Returns whether a handler's error might be a database outage in disguise, because the application wrapped the
/// driver's error in its own type. Timeouts and panics wrap nothing, so we exclude them by requiring a `source`.
fn may_hide_outage(error: &Error) -> bool {
    error.kind() == ErrorKind::Handler && std::error::Error::source(error).is_some()
}

pub(super) fn has_temporary_cause(error: &Error) -> bool {
    error.downcast_ref().is_some_and(Error::is_retryable)
}

pub(super) fn failure_outcome(jobs: &[Job], error: Error) -> TxOutcome {
    let is_cause_known = jobs.iter().any(|job| matches!(job.progress, Progress::Failed(_)));
    if is_cause_known {
        TxOutcome::AbortedByMessage
    } else {
        TxOutcome::Failed(error)
    }
}

pub(super) async fn is_processed(shard: &Shard, job: &Job) -> Result<bool> {
    let find = || for_consumers::find_processed(&shard.inbox, job.message().id.into());
    Ok(shard.health.retry(find).await?.is_some())
}
