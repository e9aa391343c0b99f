//! Schedule evaluation. A process that declares a schedule reads the schedule's [slot](Slot), computes a [`RunPlan`],
//! and applies the plan unless the slot has changed in the meantime.

use std::time::{Duration, SystemTime};

use inbox_core::for_consumers::timers::{Content, Recurrence, Slot};
use inbox_core::for_consumers::{self, meter};
use inbox_core::operators::TimerRequest;
use inbox_core::store::Due;
use inbox_core::store::internal::fitting;
use inbox_core::{Key, MessageId, NewMessage, PendingMessage, PendingState, Result};

use super::firing::{MIN_RECHECK_DELAY, pointer, since, with_due_time};
use super::schedule::Schedule;
use super::schedule::plan::{PlanInput, RunPlan, Skip};
use super::slots::Slots;
use crate::engine::store::{AnyTx, begin_own, with_store_timeout};

/// How long after a schedule's next run time its row becomes due in the queue of timers.
///
/// Normally, a process that declares the schedule enqueues the run on time and moves the row's due time forward. The
/// row therefore reaches this due time only if the run is overdue. The [leader](crate::engine::leader_lease) then
/// dequeues the row.
const TAKE_DELAY: Duration = Duration::from_secs(3);

/// The maximum number of scheduled runs to enqueue in one transaction.
const MAX_RUNS: usize = 100;

/// How many rows a transaction may write in addition to a schedule's due runs:
///
/// - the schedule's own row,
/// - a row that tracks how late the first run is,
/// - an extra run that an operator has requested.
const RESERVED_MESSAGES: usize = 3;

/// The time and state under which a schedule is evaluated.
#[derive(Debug, Clone, Copy)]
pub(crate) struct EvaluationContext {
    /// The current time by the store's clock. May lag behind that clock, but is never ahead of it.
    pub(crate) now: SystemTime,
    pub(crate) is_paused: bool,
    /// When this shard took over the schedules from another shard, if it did.
    pub(crate) home_since: Option<SystemTime>,
    /// See [`PlanInput::waiting_since`].
    pub(crate) waiting_since: Option<SystemTime>,
    /// Whether to write a row through which the leader measures how late the first run is.
    pub(crate) tracks_lateness: bool,
}

impl EvaluationContext {
    pub(crate) const fn new(now: SystemTime, is_paused: bool) -> Self {
        Self {
            now,
            is_paused,
            home_since: None,
            waiting_since: None,
            tracks_lateness: true,
        }
    }
}

/// The result of a schedule evaluation that did not conflict with another process.
pub(crate) struct Evaluation {
    /// The next occurrence that has been neither enqueued nor skipped.
    pub(crate) due: SystemTime,
    /// Whether an operator's run or cancel request is deferred because the schedule is paused.
    pub(crate) has_request: bool,
    /// How overdue the first enqueued run was.
    pub(super) lateness: Duration,
}

impl Slots<'_> {
    /// Enqueues a schedule's due runs and updates the schedule's row, in one transaction. Returns `None` if another
    /// process changed that row concurrently.
    pub(crate) async fn evaluate(
        &self,
        schedule: &Schedule,
        context: EvaluationContext,
        last_evaluated: Option<SystemTime>,
    ) -> Result<Option<Evaluation>> {
        let key = Slot::of_schedule(self.inbox.group(), schedule.name())?;
        let snapshot = with_store_timeout(self.inbox, self.store.find_pending(&key)).await?;
        self.evaluate_row(schedule, snapshot.as_ref(), context, last_evaluated)
            .await
    }

    /// Like [`evaluate`](Self::evaluate), for a caller that has already read the schedule's row as `snapshot`.
    pub(crate) async fn evaluate_row(
        &self,
        schedule: &Schedule,
        snapshot: Option<&PendingMessage>,
        EvaluationContext {
            now,
            is_paused,
            home_since,
            waiting_since,
            tracks_lateness,
        }: EvaluationContext,
        last_evaluated: Option<SystemTime>,
    ) -> Result<Option<Evaluation>> {
        let key = Slot::of_schedule(self.inbox.group(), schedule.name())?;
        let (stored, request) = match snapshot.map(Slot::read).transpose()? {
            Some(Slot {
                content: Content::Schedule(stored),
                request,
                ..
            }) => (Some(stored), request),
            _ => (None, None),
        };
        let capacity = fitting(self.inbox.store(), MAX_RUNS + RESERVED_MESSAGES);
        let input = PlanInput {
            now,
            last_evaluated,
            waiting_since,
            home_since,
            is_paused,
            is_run_waiting: self.is_run_waiting(schedule, stored.as_ref()).await?,
            skips_next: request == Some(TimerRequest::Cancel),
            max_runs: capacity.saturating_sub(RESERVED_MESSAGES).max(1),
        };
        let plan = RunPlan::new(schedule, stored.as_ref(), input);
        let evaluation = Evaluation {
            due: plan.due,
            has_request: is_paused && request.is_some(),
            lateness: since(plan.runs.first().copied().unwrap_or(now), now),
        };
        // Rewriting the schedule's row repairs two things:
        // - It resets the attempt count, which grows while the schedule is overdue. At a high count, the schedule would
        //   be reported as undeclared.
        // - It revives a row that is stored as discarded, which old data can contain.
        let needs_reset = |row: &PendingMessage| row.message.attempt > 0 || row.state != PendingState::Waiting;
        let has_work = !is_paused && (request.is_some() || snapshot.is_some_and(needs_reset));
        if !plan.needs_write && !has_work {
            return Ok(Some(evaluation));
        }

        let name = schedule.name();
        let mut runs: Vec<NewMessage> = plan
            .runs
            .iter()
            .map(|time| run_message(name, *time, ""))
            .collect::<Result<_>>()?;
        let mut slot = Slot::new(name.into(), Content::Schedule(plan.recurrence.clone()));
        match request {
            _ if is_paused => slot.request = request,
            Some(TimerRequest::Run) => runs.push(run_message(name, now, "/requested")?),
            _ => {}
        }
        let next = (slot, Due::At(plan.recurrence.next.unwrap_or(now) + TAKE_DELAY));
        let mut tx = begin_own(self.inbox).await?;
        let written = self
            .write_runs(&mut tx, (&key, snapshot), next, runs, tracks_lateness)
            .await;
        if !matches!(written, Ok(true)) {
            let _ = for_consumers::roll_back(self.inbox, tx).await;
            return written.map(|_| None);
        }
        for_consumers::commit(self.inbox, tx).await?;
        self.inbox.wake_consumers();
        self.report(name, &plan);
        Ok(Some(evaluation))
    }

    async fn is_run_waiting(&self, schedule: &Schedule, stored: Option<&Recurrence>) -> Result<bool> {
        let Some(last) = stored
            .and_then(|stored| stored.last)
            .filter(|_| schedule.at_most_one_waiting)
        else {
            return Ok(false);
        };
        let id = MessageId::new(Slot::run_id(schedule.name(), last))?;
        Ok(self.state_of(id).await? == Some(PendingState::Waiting))
    }

    /// Replaces the schedule's row with `next`, and enqueues `runs`.
    ///
    /// Returns `false` if the row's content has changed since it was read as `snapshot`. The caller must then roll
    /// back. Only the content is compared, so it does not matter if the row was merely dequeued in the meantime.
    async fn write_runs(
        &self,
        tx: &mut AnyTx,
        (key, snapshot): (&Key, Option<&PendingMessage>),
        next: (Slot, Due),
        runs: Vec<NewMessage>,
        tracks_lateness: bool,
    ) -> Result<bool> {
        let previous = self.replace(tx, key, Some(next)).await?;
        let content = |row: &PendingMessage| (row.message.published_at, row.message.headers.clone());
        if previous.as_ref().map(content) != snapshot.map(content) {
            return Ok(false);
        }
        if let Some((first, _)) = self.enqueue(tx, runs).await?.first().filter(|_| tracks_lateness) {
            // Write a pointer to the first run. The leader checks the pointer periodically, and reports the run's
            // lateness in the metrics until the run has been processed.
            let (message, key) = (&first.message, Slot::of_run(self.inbox.group(), first.message.id)?);
            let slot = pointer(
                &message.subject,
                message.id,
                message.due_at().unwrap_or(first.created_at),
            );
            self.replace(tx, &key, Some((slot, Due::After(MIN_RECHECK_DELAY))))
                .await?;
        }
        Ok(true)
    }

    fn report(&self, schedule: &str, plan: &RunPlan) {
        let group = self.inbox.group();
        for &(reason, times) in &plan.skipped {
            meter::skipped_runs(group, times);
            match reason {
                Skip::Missed => {
                    tracing::warn!(
                        code = "schedule_runs_skipped",
                        %group, schedule, times,
                        help = "`times` is the number of skipped runs. Check whether the consumers were down or \
                                paused. To make up for a run, use `inbox timers run NAME --group GROUP`.",
                        "a cron schedule missed runs; they are skipped as configured, so their work is not done"
                    );
                }
                Skip::RunIsWaiting => {
                    tracing::info!(%group, schedule, times, "skipping runs of the schedule, because one still waits");
                }
                Skip::Requested => {
                    tracing::info!(%group, schedule, times, "skipping a run of the schedule for an operator");
                }
            }
        }
        for rule in &plan.unknown {
            tracing::warn!(
                code = "schedule_rule_unreadable",
                %group, schedule, rule,
                help = "Check whether the job missed runs, and make up for them with `inbox timers run NAME --group \
                        GROUP`. If `rule` is a cron expression, keep the `cron` feature enabled during the deployment \
                        that replaces it.",
                "cannot parse a schedule's previous timing rule; if it missed several runs under that rule, all but \
                 the first are dropped"
            );
        }
    }
}

fn run_message(name: &str, time: SystemTime, suffix: &str) -> Result<NewMessage> {
    let run = NewMessage::new(Slot::run_id(name, time) + suffix, [])?;
    Ok(with_due_time(
        run.subject(name).ordering_key(Slot::runs_key(name)),
        time,
    ))
}
