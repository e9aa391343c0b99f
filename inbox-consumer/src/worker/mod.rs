//! [`process`]: the path of a batch from its claims to its acks.

mod admission;
mod apply;
mod early_end;
mod ending;
mod steps;
mod throttle;

use futures_util::future::BoxFuture;
use inbox_core::{ErrorKind, Result, Transactions};
use tokio::time::Instant;

pub(crate) use self::apply::Results;
use self::steps::Abort;
pub(crate) use self::throttle::Throttle;
use crate::broker::Broker;
use crate::decision::{Context, Ending, Suspicion, decide};
use crate::handler::application::Application;
use crate::job::{Job, Progress, Task};
use crate::parts::{Parts, Shard};
use crate::scheduler::{Batch, Finished, Source};
use crate::source::store::Outlook;

/// What a worker returns to the consumer's loop.
pub(crate) struct Worked<T> {
    pub(crate) finished: Finished<T>,
    pub(crate) outlook: Outlook,
    /// Work on unsettled messages that continues without a worker.
    pub(crate) rest: Option<BoxFuture<'static, Result<Outlook>>>,
}

/// Runs one transaction for a batch, and carries out the decision for each message. An error stops the consumer.
pub(crate) async fn process<B: Broker, S: Transactions, T, A: Application<S::Tx, Prepared = T>>(
    parts: &Parts<B, S>,
    application: &A,
    batch: Batch<T>,
) -> Result<Worked<T>> {
    let started = Instant::now();
    let Batch { mut jobs, mut turn } = batch;
    let shard = &parts.shards[turn.shard];
    let waiting = if parts.limits.is_some() || !parts.options.policies.caps.is_empty() {
        Box::pin(admission::admit(parts.limits.as_deref(), shard, &mut jobs)).await
    } else {
        Vec::new()
    };

    let outcome = async {
        if jobs.is_empty() {
            return Err(Abort::Messages);
        }
        steps::prepare(parts, shard, application, &mut jobs).await?;
        let pass = shard.throttle.enter().await;
        let outcome = transaction(parts, shard, application, turn.source, &mut jobs).await;
        match outcome.as_ref().err().and_then(Abort::conflict) {
            None => pass.end_calmly(),
            Some(error) if error.kind() == ErrorKind::Conflict && jobs.iter().all(|job| job.conflicts.are_few()) => {
                pass.end_in_conflict().await;
            }
            // Something holds a row, so fewer transactions would only slow the other messages down.
            Some(_) => drop(pass),
        }
        outcome
    };
    let ending = match outcome.await {
        Ok(()) => {
            shard.health.answered();
            Ending::Committed
        }
        Err(abort) => {
            turn.permit = None;
            ending::diagnose(shard, &mut jobs, abort).await?
        }
    };

    let last_handled = jobs.iter().rposition(|job| matches!(job.progress, Progress::Handled));
    let context = Context {
        ending,
        size: jobs.len(),
        handled: last_handled.map_or(0, |last| last + 1),
        suspicion: jobs.iter().map(|job| Suspicion::of(&job.progress)).max(),
        took: started.elapsed(),
        retry: parts.options.retry,
        patience: parts.options.patience,
    };
    let mut results = Results::new(parts, shard);
    let mut applied = Ok(());
    for job in jobs {
        let decision = decide(&job, &context);
        if let Some(limits) = parts.limits.as_ref().filter(|_| has_not_run(&job)) {
            Box::pin(limits.give_back(job.policy.as_deref())).await;
        }
        // Continue after an error, because later messages may have a record and need a pending message.
        applied = applied.and(results.apply(job, decision).await);
    }
    for (job, decision) in waiting {
        applied = applied.and(results.apply(job, decision).await);
    }
    results.report();
    applied.map(|()| results.into_worked(turn, started.elapsed()))
}

/// Returns whether a job was admitted by its rate limits, but its handler has not run.
const fn has_not_run<T>(job: &Job<T>) -> bool {
    matches!(job.task, Task::Handle) && !job.progress.has_run()
}

async fn transaction<B: Broker, S: Transactions, T, A: Application<S::Tx, Prepared = T>>(
    parts: &Parts<B, S>,
    Shard { inbox, .. }: &Shard<S>,
    application: &A,
    source: Source,
    jobs: &mut [Job<T>],
) -> Result<(), Abort> {
    let mut tx = steps::begin_and_claim(inbox, &parts.options, &parts.commits.head_start, jobs).await?;
    let work = async {
        // All statements of the inbox come before the handlers, which may change the connection's settings.
        steps::park(inbox, &mut tx, jobs).await?;
        steps::handle(parts, inbox, application, &mut tx, jobs).await
    };
    match work.await {
        Ok(()) => {
            let fetched = if source == Source::Broker { jobs.len() } else { 0 };
            parts.commits.run(fetched, steps::commit(inbox, tx, jobs)).await
        }
        Err(abort) => Err(steps::roll_back(inbox, tx, abort).await),
    }
}
