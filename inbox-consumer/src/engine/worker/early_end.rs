//! Handles a transaction that a handler committed or rolled back itself, by determining what was stored for each
//! message.

use inbox_core::for_consumers::Remains;
use inbox_core::store::internal::cut_text;
use inbox_core::{Delivery, EarlyEnd, Error, ErrorKind, Result, Transactions};

use super::transaction::{failure_outcome, is_processed};
use crate::broker::aliases::Aliases;
use crate::engine::job::decision::TxOutcome;
use crate::engine::job::{Job, Origin, Progress};
use crate::engine::options::Comparison;
use crate::engine::parts::Shard;
use crate::engine::store::with_store_timeout;

/// Works out what was stored for each job after the transaction ended early, for example through a handler's own
/// `COMMIT`. Updates each job's progress to match.
pub(super) async fn inspect(shard: &Shard, jobs: &mut [Job], error: Error) -> Result<TxOutcome> {
    let (end, supports_pending) = (error.early_end(), shard.inbox.store().pending().is_some());
    let mut processed = Vec::new();
    for job in &mut *jobs {
        let Some(progress) = job.progress.handler_progress() else {
            continue;
        };
        // `end` is `None` if the store cannot tell whether the transaction committed. In that case, look for the
        // message's record. Only a message that has a record needs to become a dead letter for an operator to check.
        if end.is_none() && !(supports_pending && is_processed(shard, job).await?) {
            continue;
        }
        let with_effects = || error.clone().with_possible_effects();
        job.progress = match Remains::of(end, progress) {
            Remains::Undone => continue,
            Remains::Processed => {
                processed.push(job.delivery(&Comparison::Off));
                processed.extend(job.aliases.deliveries(Delivery::new));
                continue;
            }
            Remains::NotRun if error.has_traces() => Progress::Stranded(not_run_error().with_traces()),
            Remains::NotRun => Progress::Stranded(not_run_error()),
            // The message was dequeued from the store, and the rollback restored its row there. The normal failure path
            // can turn that row into a dead letter.
            Remains::MayHaveEffects { has_record: false } if job.origin == Origin::Store => {
                Progress::Failed(with_effects())
            }
            Remains::MayHaveEffects { .. } => Progress::Stranded(with_effects()),
        };
    }
    mark_processed(shard, &processed).await?;
    Ok(match end {
        Some(end) if end.stores_claims() => {
            let group = shard.inbox.group();
            let only = jobs.first().filter(|_| jobs.len() == 1);
            let message_id = only.map(|job| cut_text(&job.message().original_id));
            let message_id = message_id.as_deref();
            tracing::warn!(
                code = "handler_committed",
                %group, message_id, error = error.details(),
                help = "Have the developers remove the commit from the handler. Run `inbox pending list --group \
                        GROUP`: if the message is a dead letter, check which writes were committed before you retry \
                        it, or they repeat. See docs/src/runbooks/dead-letters.md.",
                "a handler committed the inbox's transaction itself; if it failed afterward, its effects may be only \
                 partly stored"
            );
            TxOutcome::Committed
        }
        Some(EarlyEnd::PartlyRolledBack) => TxOutcome::AbortedByMessage,
        _ => failure_outcome(jobs, error),
    })
}

/// Marks the records of a dead letter's aliases as processed. Aliases are the ids that differently configured consumers
/// derive for the same message.
///
/// A handler's own `COMMIT` can leave those records flagged as unfinished. A redelivery that found such a record would
/// be stored as a second dead letter.
pub(super) async fn mark_aliases_processed(shard: &Shard, aliases: Aliases) -> Result<()> {
    let deliveries: Vec<_> = aliases.deliveries(Delivery::new).collect();
    mark_processed(shard, &deliveries).await
}

async fn mark_processed(shard: &Shard, deliveries: &[Delivery]) -> Result<()> {
    if deliveries.is_empty() {
        return Ok(());
    }
    let inbox = &shard.inbox;
    let mark = || with_store_timeout(inbox, inbox.store().mark_processed(inbox.group(), deliveries));
    shard.health.retry_during_shutdown(mark).await
}

fn not_run_error() -> Error {
    let text = "the handler of another message has committed this one's record; its own handler has not run, so it is \
                safe to retry";
    Error::new(ErrorKind::TransactionEnded, text)
}
