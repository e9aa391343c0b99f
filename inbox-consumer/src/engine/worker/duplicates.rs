//! Detects likely duplicates among retried messages that arrived without an id.
//!
//! Such messages are stored as dead letters, and two of them may be the same event. By the time an operator retries
//! one, the consumer may have been reconfigured so that it can derive an id for the message: the [`LateId`]. The retry
//! claims that id too, so only one of the duplicates runs.

use std::time::Duration;

use inbox_core::store::internal::{LogThrottle, cut_text};
use inbox_core::{Claim, Delivery, Result, for_consumers};

use crate::engine::job::decision::Decision;
use crate::engine::job::late_id::{LateId, is_accepted_duplicate, lacks_id, may_have_had_blank_id};
use crate::engine::job::{BatchLimit, Job, Progress, Task, log};
use crate::engine::options::Comparison;
use crate::engine::parts::{Parts, Shard};

/// The result of claiming a [`LateId`], the id that we derive on retry for a message that arrived without one.
///
/// While the group migrates between id formats, we claim that id in both formats and use the greater status. The order
/// of the variants therefore matters.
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
            // An error for a single claim also means that the id has a record. Either the record is for a different
            // payload, or a handler left it unfinished by running its own `COMMIT`.
            Ok(Claim::Duplicate(_)) | Err(_) => Self::Recorded,
        });
        statuses.max().unwrap_or(Self::New)
    }
}

/// If the job's message was stored because it had no id, tries to derive one with the consumer's current configuration.
/// Saves the result in `job.late_id`.
///
/// Warns if no id can be derived, because duplicates of the message then go undetected.
pub(crate) fn find_late_id(parts: &Parts, job: &mut Job, warnings: &LogThrottle) {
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
    let comparison = parts.shards[job.shard].reused_ids.comparison();
    // The id that we just derived may really belong to a different message. Once we record the id, that message will
    // look like a duplicate. A consumer that compares payloads reports the mismatch when that message arrives.
    // Otherwise the message is silently skipped, so warn now.
    if *comparison == Comparison::Off && warnings.allows(log::WARNING_INTERVAL) {
        log::warn!(
            job,
            code = "retry_without_id_assigned",
            late_id = &*cut_text(&current.message.original_id),
            origin = job.message().origin,
            help = "This matters only if the group reads several streams that derive ids differently. If the \
                    producer's message with id `late_id` is a different event and its effect is missing, run `inbox \
                    forget LATE_ID --group GROUP`, and have it resent.",
            "a retried dead letter had no id and now uses `late_id`; a different message with that id would be skipped"
        );
    }
    job.late_id = Some(Box::new(LateId::new(current, comparison)));
}

fn warn_unchecked_duplicates(job: &Job, warnings: &LogThrottle) {
    if !warnings.allows(log::WARNING_INTERVAL) {
        return;
    }
    log::warn!(
        job,
        code = "retry_without_id_unchecked",
        origin = job.message().origin,
        help = "Check your data for a repeated effect, and tell the producer not to resend this message. `origin` \
                locates it in the broker. Have the producer set ids. See \"Missing ids\" in docs/src/id-sources.md.",
        "a retried message apparently has no id, so it cannot be deduplicated; any duplicate repeats its effect"
    );
}

/// Fails each job whose [`LateId`] (an id derived on retry) already has a record, because the job is probably a
/// duplicate.
///
/// The batch's transaction makes the same check. That is too late for a route's step, which runs before the
/// transaction.
pub(super) async fn fail_before_steps(shard: &Shard, jobs: &mut [Job]) {
    for job in jobs {
        let needs_step = matches!(job.task, Task::Handle) && job.prepared.is_none();
        let needs_check = needs_step && !is_accepted_duplicate(&job.pending);
        let Some(late_id) = job.late_id.as_ref().filter(|_| needs_check) else {
            continue;
        };
        // If the probe fails, carry on. The batch's transaction checks the id again.
        if matches!(probe(shard, late_id).await, Ok(LateIdStatus::Recorded)) {
            job.task = Task::Fail(late_id.likely_duplicate_error(false));
        }
    }
}

/// Replaces a decision to wait for a rate or concurrency limit with a dead letter, if the job is probably a duplicate.
///
/// We only know that the job is a duplicate because the original message has a record. That record could be purged
/// while the job waits, and the job would then run.
pub(super) async fn fail_before_waiting(shard: &Shard, job: &Job, decision: Decision) -> Decision {
    let (Some(late_id), Decision::Backlog) = (&job.late_id, &decision) else {
        return decision;
    };
    if !is_accepted_duplicate(&job.pending) && matches!(probe(shard, late_id).await, Ok(LateIdStatus::Recorded)) {
        return Decision::Dead(late_id.likely_duplicate_error(job.has_step_result()));
    }
    decision
}

/// Checks whether `late_id` already has a record, by claiming it and rolling back.
///
/// We claim instead of querying so that the result matches the claim in the batch's transaction. In particular, a claim
/// also finds the record of a message that is still waiting for a retry.
async fn probe(shard: &Shard, late_id: &LateId) -> Result<LateIdStatus> {
    let (tx, claims) = for_consumers::begin_limited(&shard.inbox, &late_id.deliveries, Duration::ZERO).await?;
    for_consumers::roll_back(&shard.inbox, tx).await?;
    Ok(LateIdStatus::from_claims(claims))
}

/// Returns the extra ids that the batch must claim for messages that arrived without an id. See [`LateId`].
pub(super) fn deliveries(jobs: &[Job]) -> Vec<Delivery> {
    let late_ids = jobs.iter().filter_map(|job| job.late_id.as_ref());
    late_ids.flat_map(|late_id| &late_id.deliveries).copied().collect()
}

/// Keeps a job from running if another message has already claimed its [`LateId`], the id that we derive on retry for a
/// message that arrived without one.
///
/// `claims` has one result for each entry that [`deliveries`] returned, in the same order.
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
            // The record may be uncommitted: another message in this batch may have just claimed the same id, and that
            // claim is about to be rolled back. Rerun this message alone, so that any record it finds is a committed
            // one.
            LateIdStatus::Recorded => {
                job.batch_limit = job.batch_limit.min(BatchLimit::AtMost(1));
                Progress::Untouched
            }
        };
    }
}
