//! Detects likely duplicates among messages that were stored without an id, by claiming the id that the current id
//! source derives for them (their [`LateId`]).

use std::time::Duration;

use inbox_core::store::internal::cut_text;
use inbox_core::{Claim, Delivery, Result, for_consumers};

use crate::engine::job::decision::Decision;
use crate::engine::job::late_id::{LateId, is_accepted_duplicate, lacks_id, may_have_had_blank_id};
use crate::engine::job::log::WarningBudget;
use crate::engine::job::{BatchLimit, Job, Progress, Task, log};
use crate::engine::options::Comparison;
use crate::engine::parts::{Parts, Shard};

/// The result of claiming a late id. If its ordered and unordered forms give different results, the variant declared
/// later wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum LateIdStatus {
    New,
    InFlight(Option<Duration>),
    Recorded,
}

impl LateIdStatus {
    fn from_claims(claims: impl IntoIterator<Item = Result<Claim>>) -> Self {
        let statuses = claims.into_iter().map(|claim| match claim {
            Ok(Claim::New) => Self::New,
            Ok(Claim::InFlight(in_flight)) => Self::InFlight(in_flight.retry_after),
            // A per-claim error also means that a record exists: one with a different payload, or an unfinished one.
            Ok(Claim::Duplicate(_)) | Err(_) => Self::Recorded,
        });
        statuses.max().unwrap_or(Self::New)
    }
}

/// Derives the [`LateId`] of a dequeued message that was stored without an id. Warns if the message could still repeat
/// an effect, or cause an unrelated message to be skipped.
pub(crate) fn find_late_id(parts: &Parts, job: &mut Job, warnings: &mut WarningBudget) {
    if !lacks_id(&job.pending) {
        if may_have_had_blank_id(&job.pending) {
            warn_unchecked_duplicates(job, warnings);
        }
        return;
    }
    let source = parts.broker.id_source();
    let Some(current) = source.and_then(|source| source.reidentify(job.message())) else {
        warn_unchecked_duplicates(job, warnings);
        return;
    };
    let comparison = parts.shards[job.shard].reused_ids.comparison(&current.message);
    // If the late id really belongs to another message, fingerprints report that when the other message arrives.
    // Without fingerprints, all we can do is warn now.
    if comparison == Comparison::Off && warnings.try_acquire() {
        log::warn!(
            job,
            late_id = &*cut_text(&current.message.original_id),
            origin = job.message().origin,
            "this retry had no id, and claims the one that this consumer's source finds. If it is from a stream with \
             another source of ids, a later message with that id can be skipped. Only if that one's effect is missing, run \
             `inbox forget` for the `late_id`, and have it sent again"
        );
    }
    job.late_id = Some(Box::new(LateId::new(current, comparison)));
}

fn warn_unchecked_duplicates(job: &Job, warnings: &mut WarningBudget) {
    if !warnings.try_acquire() {
        return;
    }
    log::warn!(
        job,
        origin = job.message().origin,
        "this retry seems to have had no id, and the consumer cannot look for its copies. If one has run or will run, the \
         effect is repeated; see \"Missing ids\" in the guide"
    );
}

/// Fails likely duplicates before their pre-transaction step runs. The transaction's claims would detect them only
/// after the step.
pub(super) async fn fail_before_steps(shard: &Shard, jobs: &mut [Job]) {
    for job in jobs {
        let needs_step = matches!(job.task, Task::Handle) && job.prepared.is_none();
        let needs_check = needs_step && !is_accepted_duplicate(&job.pending);
        let Some(late_id) = job.late_id.as_ref().filter(|_| needs_check) else {
            continue;
        };
        // If the probe fails, leave the decision to the transaction's claim.
        if matches!(probe(shard, late_id).await, Ok(LateIdStatus::Recorded)) {
            job.task = Task::Fail(late_id.likely_duplicate_error(false));
        }
    }
}

/// Dead-letters a likely duplicate instead of letting it wait for a limit. The original's record could be purged during the
/// wait, and the duplicate would then run.
pub(super) async fn fail_before_waiting(shard: &Shard, job: &Job, decision: Decision) -> Decision {
    let (Some(late_id), Decision::Backlog(..) | Decision::DelayInStore(..)) = (&job.late_id, &decision) else {
        return decision;
    };
    if !is_accepted_duplicate(&job.pending) && matches!(probe(shard, late_id).await, Ok(LateIdStatus::Recorded)) {
        return Decision::Dead(late_id.likely_duplicate_error(job.has_step_result()));
    }
    decision
}

/// Claims the late id and rolls back. We use real claims so that the result matches the later transaction's, which also
/// counts the record of a pending message.
async fn probe(shard: &Shard, late_id: &LateId) -> Result<LateIdStatus> {
    let (tx, claims) = for_consumers::begin_limited(&shard.inbox, &late_id.deliveries, Duration::ZERO).await?;
    for_consumers::roll_back(&shard.inbox, tx).await?;
    Ok(LateIdStatus::from_claims(claims))
}

/// Returns the additional deliveries that a batch must claim for its jobs' late ids.
pub(super) fn deliveries(jobs: &[Job]) -> Vec<Delivery> {
    let late_ids = jobs.iter().filter_map(|job| job.late_id.as_ref());
    late_ids.flat_map(|late_id| &late_id.deliveries).copied().collect()
}

/// Stops claimed messages from running if their late id is in flight or already has a record. `claims` are the results
/// for [`deliveries`], in order.
pub(super) fn apply_claims(jobs: &mut [Job], mut claims: impl Iterator<Item = Result<Claim>>) {
    let is_alone = jobs.len() == 1;
    for job in jobs {
        let Some(late_id) = &job.late_id else { continue };
        let status = LateIdStatus::from_claims(claims.by_ref().take(late_id.deliveries.len()));
        if !matches!(job.progress, Progress::Claimed) {
            continue;
        }
        job.progress = match status {
            LateIdStatus::New => Progress::Claimed,
            LateIdStatus::InFlight(retry_after) => Progress::InFlight(retry_after),
            LateIdStatus::Recorded if is_accepted_duplicate(&job.pending) => Progress::Claimed,
            LateIdStatus::Recorded if is_alone => {
                Progress::Mismatch(late_id.likely_duplicate_error(job.has_step_result()))
            }
            // This transaction may have written the record itself and is about to roll back. Rerun the message in its
            // own batch to find out.
            LateIdStatus::Recorded => {
                job.batch_limit = job.batch_limit.min(BatchLimit::AtMost(1));
                Progress::Untouched
            }
        };
    }
}
