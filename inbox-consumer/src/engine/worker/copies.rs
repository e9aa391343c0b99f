//! Finds the likely copies among stored messages, by their [`LateId`].

use std::time::Duration;

use inbox_core::store::internal::cut_text;
use inbox_core::{Claim, Delivery, Result, for_consumers};

use crate::engine::job::decision::Decision;
use crate::engine::job::late_id::{LateId, is_accepted_copy, lacks_id, may_have_had_a_blank_id};
use crate::engine::job::log::RecentWarnings;
use crate::engine::job::{BatchLimit, Job, Progress, Task, log};
use crate::engine::options::Comparison;
use crate::engine::parts::{Parts, Shard};

/// What the claims of a late id have found. If its two forms differ, the later variant counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Found {
    Nothing,
    InFlight(Option<Duration>),
    Record,
}

impl Found {
    fn by(claims: impl IntoIterator<Item = Result<Claim>>) -> Self {
        let of_each_form = claims.into_iter().map(|claim| match claim {
            Ok(Claim::New) => Self::Nothing,
            Ok(Claim::InFlight(in_flight)) => Self::InFlight(in_flight.retry_after),
            // The error of a single claim means a record that has another payload, or is unfinished.
            Ok(Claim::Duplicate(_)) | Err(_) => Self::Record,
        });
        of_each_form.max().unwrap_or(Self::Nothing)
    }
}

/// Gives a message that was just taken its late id, if it has to claim one. Warns where that leaves a risk.
pub(crate) fn find_late_id(parts: &Parts, job: &mut Job, warnings: &mut RecentWarnings) {
    if !lacks_id(&job.pending) {
        if may_have_had_a_blank_id(&job.pending) {
            warn_of_unchecked_copies(job, warnings);
        }
        return;
    }
    let source = parts.broker.id_source();
    let Some(today) = source.and_then(|source| source.identify_again(job.message())) else {
        warn_of_unchecked_copies(job, warnings);
        return;
    };
    let comparison = parts.shards[job.shard].reused_ids.comparison(&today.message);
    // With a fingerprint, the message that really has this id is reported when it comes.
    if comparison == Comparison::Off && warnings.allow_another() {
        log::warn!(
            job,
            late_id = &*cut_text(&today.message.original_id),
            origin = job.message().origin,
            "this retry had no id, and claims the one that this consumer's source finds. If it is from a stream with \
             another source of ids, a later message with that id can be skipped. Only if that one's effect is missing, run \
             `inbox forget` for the `late_id`, and have it sent again"
        );
    }
    job.late_id = Some(Box::new(LateId::of(today, comparison)));
}

fn warn_of_unchecked_copies(job: &Job, warnings: &mut RecentWarnings) {
    if !warnings.allow_another() {
        return;
    }
    log::warn!(
        job,
        origin = job.message().origin,
        "this retry seems to have had no id, and the consumer cannot look for its copies. If one has run or will run, the \
         effect is repeated; see \"Missing ids\" in the guide"
    );
}

/// Keeps likely copies from their steps, which come before the claims.
pub(super) async fn fail_before_steps(shard: &Shard, jobs: &mut [Job]) {
    for job in jobs {
        let needs_step = matches!(job.task, Task::Handle) && job.prepared.is_none();
        let needs_check = needs_step && !is_accepted_copy(&job.pending);
        let Some(late_id) = job.late_id.as_ref().filter(|_| needs_check) else {
            continue;
        };
        // After an error, the claim decides.
        if matches!(look(shard, late_id).await, Ok(Found::Record)) {
            job.task = Task::Fail(late_id.likely_copy(false));
        }
    }
}

/// Dead-letters a likely duplicate instead of letting it wait for a limit. The original's record could be purged during the
/// wait, and the duplicate would then run.
pub(super) async fn fail_before_waiting(shard: &Shard, job: &Job, decision: Decision) -> Decision {
    let (Some(late_id), Decision::Defer(..) | Decision::Later(..)) = (&job.late_id, &decision) else {
        return decision;
    };
    if !is_accepted_copy(&job.pending) && matches!(look(shard, late_id).await, Ok(Found::Record)) {
        return Decision::Dead(late_id.likely_copy(job.has_step_result()));
    }
    decision
}

/// Tries the claims that follow the step, so that the record of a pending message counts too.
async fn look(shard: &Shard, late_id: &LateId) -> Result<Found> {
    let (tx, claims) = for_consumers::begin_limited(&shard.inbox, &late_id.deliveries, Duration::ZERO).await?;
    for_consumers::roll_back(&shard.inbox, tx).await?;
    Ok(Found::by(claims))
}

/// Returns what a batch claims for its late ids.
pub(super) fn deliveries(jobs: &[Job]) -> Vec<Delivery> {
    let late_ids = jobs.iter().filter_map(|job| job.late_id.as_ref());
    late_ids.flat_map(|late_id| &late_id.deliveries).copied().collect()
}

/// Stops the claimed messages whose late id is not new. The `claims` are those of [`deliveries`].
pub(super) fn note_claims(jobs: &mut [Job], mut claims: impl Iterator<Item = Result<Claim>>) {
    let is_alone = jobs.len() == 1;
    for job in jobs {
        let Some(late_id) = &job.late_id else { continue };
        let found = Found::by(claims.by_ref().take(late_id.deliveries.len()));
        if !matches!(job.progress, Progress::Claimed) {
            continue;
        }
        job.progress = match found {
            Found::Nothing => Progress::Claimed,
            Found::InFlight(retry_after) => Progress::InFlight(retry_after),
            Found::Record if is_accepted_copy(&job.pending) => Progress::Claimed,
            Found::Record if is_alone => Progress::Mismatch(late_id.likely_copy(job.has_step_result())),
            // The record may be one of this transaction, which is about to be undone.
            Found::Record => {
                job.batch_limit = job.batch_limit.min(BatchLimit::AtMost(1));
                Progress::Untouched
            }
        };
    }
}
