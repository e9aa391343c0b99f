//! Transactions that a handler has ended itself: finds out what is stored, and saves the messages from it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use inbox_core::for_consumers::{self, Remains};
use inbox_core::{
    Claim, Delivery, EarlyEnd, Error, ErrorKind, Pending, PendingMessage, PendingState, Result, Transactions,
};

use super::transaction::{failed, is_processed};
use crate::broker::aliases::Aliases;
use crate::engine::counts::LiveCounts;
use crate::engine::job::decision::Ending;
use crate::engine::job::{Job, Origin, Parking, Progress};
use crate::engine::options::Comparison;
use crate::engine::parts::Shard;
use crate::engine::store::{AnyTx, with_store_timeout};

/// Notes in each job what the transaction has left of it.
pub(super) async fn read(shard: &Shard, jobs: &mut [Job], error: Error) -> Result<Ending> {
    let (end, keeps_pending) = (error.early_end(), shard.inbox.store().pending().is_some());
    let mut processed = Vec::new();
    for job in &mut *jobs {
        let Some(progress) = job.progress.of_handler() else {
            continue;
        };
        // If the store cannot tell what it has committed, only the messages with a record need an operator.
        if end.is_none() && !(keeps_pending && is_processed(shard, job).await?) {
            continue;
        }
        let risky = || error.clone().with_possible_effects();
        job.progress = match Remains::of(end, progress) {
            Remains::Undone => continue,
            Remains::Processed => {
                processed.push(job.delivery(Comparison::Off));
                processed.extend(job.aliases.deliveries(Delivery::new));
                continue;
            }
            Remains::NotRun => Progress::Stranded(not_run()),
            // Its pending row is still there.
            Remains::MayHaveEffects { has_record: false } if job.origin == Origin::Store => Progress::Failed(risky()),
            Remains::MayHaveEffects { .. } => Progress::Stranded(risky()),
        };
    }
    mark_processed(shard, &processed).await?;
    Ok(match end {
        Some(end) if end.stores_claims() => {
            let group = shard.inbox.group();
            tracing::warn!(%group, error = error.details(), "a handler has committed the transaction");
            Ending::Committed
        }
        Some(EarlyEnd::PartlyRolledBack) => Ending::Stopped,
        _ => failed(jobs, error),
    })
}

/// Once a message is a dead letter, the records of its other ids are no longer unfinished. They would make a second one.
pub(super) async fn account_for(shard: &Shard, aliases: Aliases) -> Result<()> {
    let deliveries: Vec<_> = aliases.deliveries(Delivery::new).collect();
    mark_processed(shard, &deliveries).await
}

async fn mark_processed(shard: &Shard, deliveries: &[Delivery]) -> Result<()> {
    if deliveries.is_empty() {
        return Ok(());
    }
    let inbox = &shard.inbox;
    let mark = || with_store_timeout(inbox, inbox.store().mark_processed(inbox.group(), deliveries));
    shard.health.insist(mark).await
}

fn not_run() -> Error {
    let text = "the handler of another message has committed this one's record; its own handler has not run, so it is \
                safe to retry";
    Error::new(ErrorKind::TransactionEnded, text)
}

fn perhaps_retried() -> Error {
    let text = "the handler of another message has committed this one's record, and an operator may have retried it \
                while the store did not answer";
    Error::new(ErrorKind::OutcomeUnknown, text).with_possible_effects()
}

/// Stores a [stranded](Progress::Stranded) message: as a dead letter if it may have effects, and otherwise to run next.
pub(super) async fn rescue(
    shard: &Shard,
    store: &dyn Pending<Tx = AnyTx>,
    counts: &LiveCounts,
    job: &mut Job,
    mut error: Error,
) -> Result<Parking> {
    // It is parked as a dead letter, because that can be repeated if the commit has no answer. Another consumer could
    // process a waiting message in between.
    job.pending.state = PendingState::Dead;
    job.pending.error = error.stored_text();
    let mut parked = park(shard, store, &job.pending, job.aliases).await?;
    if let Err(doubt) = &parked
        && doubt.kind() == ErrorKind::OutcomeUnknown
    {
        error = doubt.clone();
        job.pending.error = error.stored_text();
        parked = park(shard, store, &job.pending, job.aliases).await?;
    }
    if let Err(refusal) = parked {
        counts.not_stored(job, &refusal);
        let text = format!(
            "{}; the payload is not stored ({refusal}), so to process the message again, discard it, forget it and \
             publish it again",
            error.details()
        );
        // The flag also keeps operators from running it without its payload.
        error = Error::new(error.kind(), text).with_possible_effects();
        job.pending.message.payload = Vec::new();
        job.pending.error = error.stored_text();
        park(shard, store, &job.pending, job.aliases).await??;
    }
    account_for(shard, job.aliases).await?;
    if error.may_have_effects() {
        counts.failed(job, &error);
        return Ok(Parking::Dead);
    }
    let key = job.pending.key();
    shard
        .health
        .insist(|| with_store_timeout(&shard.inbox, store.retry(&key)))
        .await?;
    if job.origin == Origin::Store && job.key().is_some() {
        counts.out_of_order(job, "a handler's commit has moved it to the end of its key");
    }
    Ok(Parking::Unattempted)
}

/// Parks a message whether it has a record or not. The broker cannot help it any more, so this outlasts the shutdown.
/// The inner error says that the store works, but refuses this message, or is [`perhaps_retried`].
async fn park(
    shard: &Shard,
    store: &dyn Pending<Tx = AnyTx>,
    pending: &PendingMessage,
    aliases: Aliases,
) -> Result<Result<()>> {
    let inbox = &shard.inbox;
    let mut deliveries = vec![pending.message.id.into()];
    deliveries.extend(aliases.deliveries(Delivery::new));
    let may_be_stored = AtomicBool::new(false);
    let park = || async {
        // Only the unchanged dead letter shows that the message has still not run.
        if may_be_stored.load(Ordering::Relaxed) && !pending.may_have_effects() {
            let found = with_store_timeout(inbox, store.find_pending(&pending.key())).await?;
            if !found.is_some_and(|found| found.state == pending.state && found.error == pending.error) {
                return Ok(Err(perhaps_retried()));
            }
        }
        let (mut tx, claims) = for_consumers::begin_limited(inbox, &deliveries, Duration::ZERO).await?;
        if claims.iter().any(|claim| matches!(claim, Ok(Claim::InFlight(_)))) {
            return Err(Error::new(
                ErrorKind::Conflict,
                "another transaction has claimed the message",
            ));
        }
        let stored = async {
            with_store_timeout(inbox, store.park(&mut tx, pending, Duration::ZERO)).await?;
            for_consumers::commit(inbox, tx).await
        };
        match stored.await {
            Err(error) if error.kind() == ErrorKind::OutcomeUnknown => {
                may_be_stored.store(true, Ordering::Relaxed);
                Err(error)
            }
            Err(error) if error.is_retryable() || error.kind() == ErrorKind::Denied => Err(error),
            Err(refusal) => with_store_timeout(inbox, inbox.probe()).await.map(|()| Err(refusal)),
            Ok(()) => Ok(Ok(())),
        }
    };
    shard.health.insist(park).await
}
