//! Calls the application's handlers and steps (hooks that run before the transaction), and enforces their timeouts.
//!
//! The generic functions here are compiled again for every handler closure, so their size affects the application's
//! build time.

use std::pin::pin;
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use inbox_core::for_consumers::{self, Cancels, StepControl, meter};
use inbox_core::{BoxError, FailedAt, Message, MessageId, Resolution, Transactions};
use tokio::time::Instant;
use tracing::Span;

use super::blocking;
use super::idle::IdleTime;
use super::step_monitor::StepMonitor;
use super::transaction::{Abort, claimed};
use crate::engine::job::{Job, Origin, Progress, Stepped, log};
use crate::engine::parts::{Parts, Shard};
use crate::engine::store::{AnyInbox, AnyTx, with_store_timeout};
use crate::engine::worker::guard::{TIMEOUT_HINT, classify, guarded};
use crate::engine::worker::transaction::is_processed;

/// The application's code: its handlers, and its steps (hooks that run before the transaction).
///
/// We use this trait as a generic bound, so that our futures are `Send` exactly when the application's futures are. A
/// trait object would have to either always or never require `Send`.
pub(crate) trait Application {
    /// Returns the maximum number of messages in one call of [`handle`](Self::handle).
    fn messages_per_call(&self) -> usize;

    /// Runs the application's step, a hook that precedes the transaction, for each message. Does nothing by default. An
    /// application that has a step implements this by calling [`run_steps`].
    async fn prepare(&self, _: Vec<StepCall<'_>>) {}

    /// Runs the handler. `messages` is never empty. `stepped` is what the pre-transaction hook
    /// ([`prepare`](Self::prepare)) produced for the first message.
    async fn handle(&self, tx: &mut AnyTx, messages: &[&Message], stepped: &Stepped) -> Result<(), BoxError>;
}

/// A hook that the application runs for a message before the transaction begins.
pub(crate) trait Step {
    async fn run(&self, message: &Message) -> Result<Stepped, BoxError>;
}

/// A job whose pre-transaction step has yet to run.
pub(crate) struct StepCall<'w> {
    pub(super) parts: &'w Parts,
    pub(super) job: &'w mut Job,
}

/// Runs `step`, the application's pre-transaction hook, for all messages concurrently.
pub(crate) async fn run_steps(step: &impl Step, calls: Vec<StepCall<'_>>) {
    let mut running = Vec::with_capacity(calls.len());
    for call in calls {
        running.push(run_step(step, call));
    }
    join_all(running).await;
}

/// Runs `step`, the application's pre-transaction hook, for one message. If the message was leased from the store and
/// we lose the lease, the hook is cancelled.
async fn run_step(step: &impl Step, StepCall { parts, job }: StepCall<'_>) {
    let shard = &parts.shards[job.shard];
    let lease = job.message().lease();
    let is_leased = job.origin == Origin::Store;
    if is_leased && shard.leases.expires_at(lease, Instant::now()).is_none() {
        job.progress = Progress::LeaseLost;
        return;
    }
    if parts.options.is_step_at_most_once(job.policy.as_deref()) {
        job.may_start_step = false;
        shard.leases.mark_spent(lease);
    }
    let measured = (meter::time(shard.inbox.group(), "prepare"), parts.status.track_call());
    let timeout = job.timeout(parts.options.handler_timeout);
    let control = StepControl::attach(&mut job.pending.message);
    let mut monitor = StepMonitor::new(parts, job, control);
    // The monitor goes first, so that a step which uses up the task's budget cannot stall a write that holds a lock.
    let result = tokio::select! {
        biased;
        never = monitor.run() => match never {},
        result = guarded(timeout, TIMEOUT_HINT, job.span.clone(), step.run(job.message())) => Some(result),
        () = shard.leases.lost(lease), if is_leased => None,
    };
    drop(measured);
    monitor.finish().await;
    StepControl::detach(&mut job.pending.message);
    match result {
        Some(Ok(prepared)) => job.prepared = Some(prepared),
        Some(Err(error)) => job.progress = Progress::Failed(classify(&shard.inbox, error)),
        None => job.progress = Progress::LeaseLost,
    }
    // If the message is still pending, we warn about the lost lease later.
    if matches!(job.progress, Progress::LeaseLost) && matches!(Box::pin(is_processed(shard, job)).await, Ok(true)) {
        log::info!(
            job,
            "stopped a running step, because its message was canceled or another instance has finished it"
        );
    }
}

/// Runs the handler for each message that this transaction has claimed, and stops at the first error. A handler can
/// cancel other messages, such as timers. We also stop on reaching a message that was cancelled in that way.
pub(super) async fn run_handlers(
    application: &impl Application,
    parts: &Parts,
    Shard { inbox, .. }: &Shard,
    tx: &mut AnyTx,
    jobs: &mut [Job],
) -> Result<(), Abort> {
    let cancels = Cancels::default();
    let mut idle_time = IdleTime::default();
    // A parked message has no handler here, but another handler's settings could weaken its commit.
    let is_written = |job: &&Job| matches!(job.progress, Progress::Claimed | Progress::Parked(_));
    let is_shared = jobs.iter().filter(is_written).count() > application.messages_per_call();
    let mut jobs = claimed(jobs);
    for jobs in jobs.chunks_mut(application.messages_per_call()) {
        if idle_time.needs_reset() {
            idle_time.reset(inbox, tx).await?;
        }
        if is_shared {
            isolate_handler(inbox, tx).await?;
        }
        let call = HandlerCall::new(parts, inbox, &cancels, tx, jobs)?;
        let _time = meter::time(inbox.group(), "handle");
        let _running = parts.status.track_call();
        let handler = application.handle(tx, &call.messages, call.stepped);
        let handler = for_consumers::handling(inbox.group(), call.ids, call.resolution, &cancels, handler);
        let handler = guarded(call.timeout, TIMEOUT_HINT, call.span, handler);
        let mut exceeded_timeout = None;
        let result = blocking::watch(pin!(handler), call.timeout, &mut exceeded_timeout).await;
        for job in &mut *jobs {
            job.exceeded_timeout = exceeded_timeout;
        }
        record_result(inbox, jobs, result)?;
    }
    Ok(())
}

fn isolate_handler<'a>(inbox: &'a AnyInbox, tx: &'a mut AnyTx) -> BoxFuture<'a, Result<(), Abort>> {
    Box::pin(async move {
        let result = with_store_timeout(inbox, inbox.store().isolate_handler(tx)).await;
        result.map_err(|error| Abort::between_handlers(inbox, error))
    })
}

struct HandlerCall<'j> {
    messages: Vec<&'j Message>,
    ids: Vec<MessageId>,
    resolution: Option<Resolution>,
    stepped: &'j Stepped,
    timeout: Duration,
    span: Span,
}

impl<'j> HandlerCall<'j> {
    /// Prepares a handler call, and applies its timeout to the statements in `tx`.
    fn new(
        parts: &Parts,
        inbox: &AnyInbox,
        cancels: &Cancels,
        tx: &mut AnyTx,
        jobs: &'j [&mut Job],
    ) -> Result<Self, Abort> {
        if cancels.any(|key| jobs.iter().any(|job| job.pending.key() == *key)) {
            // An earlier handler in this transaction cancelled this message, so we must not just run it. We cannot just
            // skip it either: that handler may have undone the cancellation by rolling back to a savepoint, and the
            // message would be lost. Abort, and rerun the two messages in separate transactions. The store then shows
            // whether this message still exists.
            return Err(Abort::Messages);
        }
        let span = if let [job] = jobs {
            job.span.clone()
        } else {
            tracing::info_span!("batch", group = %inbox.group(), messages = jobs.len())
        };
        // The first job stands for all. Only a call with a single message can have a route-specific timeout, a failure
        // handler or a result from a pre-transaction step.
        let timeout = jobs[0].timeout(parts.options.handler_timeout);
        inbox.store().limit_statements(tx, timeout);
        Ok(Self {
            messages: jobs.iter().map(|job| job.message()).collect(),
            ids: jobs.iter().map(|job| job.message().id).collect(),
            resolution: jobs[0].failure_resolution(),
            stepped: jobs[0].prepared.as_ref().unwrap_or(&Stepped(None)),
            timeout,
            span,
        })
    }
}

fn record_result(inbox: &AnyInbox, jobs: &mut [&mut Job], result: Result<(), BoxError>) -> Result<(), Abort> {
    let Err(error) = result else {
        for job in jobs {
            job.progress = Progress::Handled;
        }
        return Ok(());
    };
    let (positions, cause) = FailedAt::split(error);
    let error = jobs[0].effective_error(classify(inbox, cause));
    let is_single = jobs.len() == 1;
    for (position, job) in jobs.iter_mut().enumerate() {
        job.progress = if is_single || positions.contains(&position) {
            Progress::Failed(error.clone())
        } else {
            Progress::Started
        };
    }
    Err(Abort::Application(error))
}
