//! Fires timers and schedules.
//!
//! Each timer or schedule is one row in the store, its [`Slot`]. Firing updates that row and enqueues the message in
//! the same transaction, so nothing can fire twice.
//!
//! The [leader](LeaderLease) fires all timers in [batches](batch), which keeps them in order. Schedules do not wait for
//! the leader: each process [evaluates](evaluate) the schedules that it declares.

mod batch;
mod clock;
mod evaluate;
mod firing;
mod lateness;
mod pause;
mod requests;
pub(crate) mod schedule;
mod slots;

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use inbox_core::for_consumers::timers::Slot;
use inbox_core::for_consumers::{self, meter};
use inbox_core::store::internal::LogThrottle;
use inbox_core::{ConsumerGroup, Error, ErrorKind, MessageId, Result, RetryPolicy};
use tokio::sync::{Mutex, Notify};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use self::batch::{PERMANENT_ERROR_DELAY, ScheduleLocation};
use self::clock::{Firing, StoreClock};
pub(crate) use self::evaluate::EvaluationContext;
use self::firing::since;
use self::lateness::Lateness;
use self::pause::PauseWatcher;
pub(crate) use self::requests::RunRequest;
use self::schedule::Schedule;
use self::schedule::plan::GRACE_PERIOD;
pub(crate) use self::slots::Slots;
use crate::engine::extension::{Background, Extension};
use crate::engine::leader_lease::LeaderLease;
use crate::engine::options::TimeSource;
use crate::engine::parts::Parts;
use crate::engine::store::{AnyInbox, with_store_timeout};
use crate::group::home::{Home, HomeLookup, HomeShard};

/// How long timers can stall after the leader crashes.
const LEADER_LEASE: Duration = Duration::from_secs(6);

/// Until the consumer has seen its first timer, it waits at least this long between polls for timers. Most groups never
/// use timers, so frequent polls would be wasted.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// How often we poll for a pause that we can end, if the group has no timers but has had messages in doubt. Such a
/// pause stops nothing, but operators should not be shown one whose cause has passed.
const IDLE_PAUSE_POLL_INTERVAL: Duration = Duration::from_secs(15);

/// The longest wait between polls for due timers. It is short because only the [leader](LeaderLease) polls on behalf of
/// the whole group. The other processes also try to become the leader at this interval.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A process checks each schedule for due runs at every scheduled time, and at least this often in between.
const MAX_EVALUATION_INTERVAL: Duration = Duration::from_secs(5);

/// The shortest wait between two checks of a schedule for due runs. A schedule that recurs faster than this gets
/// several runs enqueued per check. There is no wait if the last check could not enqueue all due runs.
const MIN_EVALUATION_INTERVAL: Duration = Duration::from_millis(20);

/// The delay after a failed schedule evaluation. Jitter keeps processes from retrying in lockstep.
const EVALUATION_BACKOFF: RetryPolicy =
    RetryPolicy::never().with_pauses(Duration::from_millis(100), Duration::from_millis(100));

/// How long an unreachable shard may block schedules before we warn. This allows for shards that are still starting.
const SHARD_WARN_THRESHOLD: Duration = Duration::from_secs(10);

/// Fires the group's timers, and the schedules that this consumer declares.
pub(crate) struct TimerTasks {
    pub(crate) home: Arc<Home>,
    pub(crate) schedules: Vec<Schedule>,
}

impl TimerTasks {
    pub(crate) fn timers(&self, parts: &Arc<Parts>) -> Arc<Timers> {
        Arc::new(Timers {
            home: Arc::clone(&self.home),
            schedules: self.schedules.clone(),
            parts: Arc::clone(parts),
            lateness: Lateness::default(),
            evaluation_requested: Notify::new(),
            evaluation_lock: Mutex::new(()),
            unreachable_shard: parking_lot::Mutex::new(UnreachableShard::None),
        })
    }
}

impl Extension for TimerTasks {
    fn check_settings(&self, parts: &Parts) -> Result<()> {
        let inbox = &parts.shards[0].inbox;
        for (index, schedule) in self.schedules.iter().enumerate() {
            Slot::group(inbox.group())?;
            if Slots::of(inbox, &self.schedules).is_none() {
                let message = "this store does not support schedules; it must implement `Pending`";
                return Err(Error::new(ErrorKind::Unsupported, message));
            }
            if self.schedules[..index]
                .iter()
                .any(|other| other.name() == schedule.name())
            {
                return Err(Error::invalid(
                    "schedule",
                    schedule.name(),
                    "it is declared twice; rename one",
                ));
            }
        }
        Ok(())
    }

    fn start(&self, parts: &Arc<Parts>, background: &mut Background) -> Result<()> {
        if parts.options.time == TimeSource::Manual {
            return Ok(());
        }
        let timers = self.timers(parts);
        for shard_index in 0..parts.shards.len() {
            let firing = Arc::clone(&timers).fire_loop(shard_index, background.shutdown.clone());
            background.spawn_lease_holder(Box::pin(firing));
        }
        if !self.schedules.is_empty() {
            let evaluating = timers.run_schedules(background.shutdown.clone());
            background.spawn_lease_holder(Box::pin(evaluating));
        }
        Ok(())
    }
}

/// The timers and schedules of a running consumer.
pub(crate) struct Timers {
    home: Arc<Home>,
    schedules: Vec<Schedule>,
    parts: Arc<Parts>,
    lateness: Lateness,
    evaluation_requested: Notify,
    /// Held during a schedule evaluation, so that shutdown can wait for the evaluation to finish.
    evaluation_lock: Mutex<()>,
    unreachable_shard: parking_lot::Mutex<UnreachableShard>,
}

/// Tracks how long a shard has been unreachable, so that we warn only once. While any shard is unreachable, no schedule
/// runs, because we cannot rule out that the schedules have moved to another shard.
#[derive(Clone, Copy)]
enum UnreachableShard {
    None,
    Since(Instant),
    Reported,
}

/// This process's state for firing one shard's timers.
struct ShardTimerState<'a> {
    /// Elects one process to fire the shard's timers. Only their order depends on this lease: a timer fires at most
    /// once even if two processes both act as leader.
    leadership: LeaderLease<'a>,
    clock: StoreClock,
    has_timers: bool,
    pause: PauseWatcher,
    idle_pause_polls: LogThrottle,
}

impl<'a> ShardTimerState<'a> {
    fn new(inbox: &'a AnyInbox) -> Option<Self> {
        let role = MessageId::from_parts(["Inbox-Timers", inbox.group().as_str()]).ok()?;
        Some(Self {
            leadership: LeaderLease::new(inbox, role, LEADER_LEASE, LEADER_LEASE)?,
            clock: StoreClock::default(),
            has_timers: false,
            pause: PauseWatcher::default(),
            idle_pause_polls: LogThrottle::default(),
        })
    }
}

/// This process's state for a schedule that it declares.
struct ScheduleState<'a> {
    schedule: &'a Schedule,
    next_evaluation: Instant,
    /// When this process last checked the schedule for due runs, by the store's clock. A pause or a store outage resets
    /// this to `None`. The schedule's `Missed` policy then applies to all runs that became due in the meantime.
    last_evaluated: Option<SystemTime>,
    /// The first and the latest time at which the next evaluation had to wait for a gap check or a repair.
    wait: Option<(SystemTime, SystemTime)>,
}

enum NextEvaluation {
    /// No run is left to enqueue for now.
    After(Duration),
    /// Runs may still be due.
    Again(Duration),
    /// The schedules have moved to another shard.
    HomeMoved,
}

impl Timers {
    /// Fires one shard's timers until `stop` is cancelled.
    ///
    /// A batch in progress is finished first. If we abandoned the batch, its timers would stay leased for a few
    /// seconds, and the process that takes over would fire later timers ahead of them.
    async fn fire_loop(self: Arc<Self>, shard_index: usize, stop: CancellationToken) {
        let (shard, poll_interval) = (&self.parts.shards[shard_index], self.parts.options.poll_interval);
        let Some(slots) = Slots::of(&shard.inbox, &self.schedules) else {
            return;
        };
        let Ok(slots_inbox) = shard.inbox.for_group(slots.group.clone()) else {
            return;
        };
        let Some(mut state) = ShardTimerState::new(slots.inbox) else {
            return;
        };
        let mut timer_set = for_consumers::wakeups(&slots_inbox);
        stop.run_until_cancelled(shard.started()).await;
        while let Some(may_fire) = stop
            .run_until_cancelled(self.may_fire(shard_index, &slots, &mut state))
            .await
        {
            let delay = match may_fire {
                Ok(true) => self.fire(shard_index, &slots, &mut state.leadership).await,
                Ok(false) if state.has_timers => Ok(MAX_POLL_INTERVAL),
                Ok(false) => Ok(poll_interval.max(IDLE_POLL_INTERVAL)),
                Err(error) => Err(error),
            };
            meter::lateness(shard.inbox.group(), self.lateness.current());
            let delay = delay.unwrap_or_else(|error| delay_after_error(shard.inbox.group(), &error, MAX_POLL_INTERVAL));
            if delay.is_zero() {
                // Yield, because with a store whose futures are always ready, this loop would otherwise starve other
                // tasks.
                tokio::task::yield_now().await;
            } else if state.has_timers {
                stop.run_until_cancelled(sleep(delay)).await;
            } else {
                let woken = stop.run_until_cancelled(timeout(delay, timer_set.changed())).await;
                state.has_timers = matches!(woken, Some(Ok(Ok(()))));
            }
        }
        state.leadership.resign().await;
    }

    /// Fires the timers that are due in all shards, unless they are paused or another process is the leader. Waits
    /// through outages. Like [`fire_loop`](Self::fire_loop), finishes a batch even if `stop` is cancelled.
    pub(crate) async fn fire_all_due(&self, stop: &CancellationToken) {
        for (shard_index, shard) in self.parts.shards.iter().enumerate() {
            let Some(slots) = Slots::of(&shard.inbox, &self.schedules) else {
                continue;
            };
            let Some(mut state) = ShardTimerState::new(slots.inbox) else {
                continue;
            };
            stop.run_until_cancelled(shard.started()).await;
            while let Some(may_fire) = stop
                .run_until_cancelled(self.may_fire(shard_index, &slots, &mut state))
                .await
            {
                let delay = match may_fire {
                    Ok(true) => self.fire(shard_index, &slots, &mut state.leadership).await,
                    Ok(false) if shard.health.is_available() => break,
                    Ok(false) => Ok(MAX_POLL_INTERVAL),
                    Err(error) => Err(error),
                };
                match delay {
                    Ok(delay) if delay.is_zero() => tokio::task::yield_now().await,
                    Ok(_) if shard.health.is_available() => break,
                    Err(error) if !error.is_retryable() => {
                        warn_poll_failed(shard.inbox.group(), &error);
                        self.end_drain(error);
                        break;
                    }
                    _ => drop(stop.run_until_cancelled(sleep(MAX_POLL_INTERVAL)).await),
                }
            }
            state.leadership.resign().await;
        }
    }

    async fn may_fire(&self, shard_index: usize, slots: &Slots<'_>, state: &mut ShardTimerState<'_>) -> Result<bool> {
        let (shard, group) = (&self.parts.shards[shard_index], slots.inbox.group());
        if !shard.health.is_available() || shard.pause.is_on() {
            return Ok(false);
        }
        let is_checking = shard.gap_check.is_pending();
        if !state.has_timers {
            let first = with_store_timeout(slots.inbox, slots.store.list_pending(&slots.group, None, None, 1)).await?;
            state.has_timers = !first.is_empty();
        }
        // Leave the timers to an instance that has finished its check, so that a deployment does not delay them.
        if is_checking {
            state.leadership.resign().await;
        }
        loop {
            let is_leader = !is_checking && state.has_timers && state.leadership.acquire_or_renew().await?;
            if !is_leader {
                state.pause.stop_reporting();
                let is_idle = !is_checking && !state.has_timers && shard.gap_check.has_had_doubt();
                if !is_idle || !state.idle_pause_polls.allows(IDLE_PAUSE_POLL_INTERVAL) {
                    return Ok(false);
                }
            }
            let (Some(stored), firing) = state.clock.firing(shard, slots).await? else {
                state.pause.stop_reporting();
                return Ok(is_leader);
            };
            if is_leader {
                state.pause.report(group, &stored);
            }
            // After we end a pause, check everything again, because the scan can outlast the leader lease.
            if !state.pause.try_end(shard, slots, &stored).await? {
                return Ok(is_leader && firing == Firing::Allowed);
            }
        }
    }

    /// Fires one batch of due timers, and returns the delay before the next batch.
    async fn fire(&self, shard_index: usize, slots: &Slots<'_>, leadership: &mut LeaderLease<'_>) -> Result<Duration> {
        let Parts { options, shards, .. } = &*self.parts;
        let location = match self.home.known() {
            _ if shards.iter().any(|shard| !shard.health.is_available()) => ScheduleLocation::Unknown,
            Some(home) if home != shard_index => ScheduleLocation::OtherShard,
            Some(_) | None => ScheduleLocation::ThisShard,
        };
        let batch = tokio::select! {
            biased;
            batch = slots.fire_due(location) => batch?,
            never = leadership.renew_loop() => match never {},
        };
        self.lateness.record(batch.lateness);
        if batch.needs_evaluation {
            self.evaluation_requested.notify_one();
        }
        Ok(if batch.taken > 0 {
            Duration::ZERO
        } else {
            options.poll_interval.min(MAX_POLL_INTERVAL)
        })
    }

    /// Enqueues the due runs of this consumer's schedules until `stop` is cancelled. A consumer that stops when it is
    /// drained returns as soon as each schedule is up to date.
    ///
    /// An evaluation in progress is finished first. An evaluation logs the runs that it skips only after its commit, so
    /// cancelling it could lose that log entry.
    pub(crate) async fn run_schedules(self: Arc<Self>, stop: CancellationToken) {
        let stopped = async {
            stop.cancelled().await;
            self.evaluation_lock.lock().await
        };
        tokio::select! {
            biased;
            _ = stopped => {}
            () = self.evaluate_loop() => {}
        }
    }

    async fn evaluate_loop(&self) {
        let Parts { shards, .. } = &*self.parts;
        let group = shards[0].inbox.group();
        for schedule in &self.schedules {
            if let Some(reason) = schedule.times().ambiguity() {
                let schedule = schedule.name();
                tracing::warn!(
                    code = "cron_expression_ambiguous",
                    %group, schedule, reason,
                    help = "`reason` says how the expression is interpreted, and how to rewrite it.",
                    "a cron expression is ambiguous, so its schedule may run at unintended times"
                );
            }
        }
        let new_state = |schedule| ScheduleState {
            schedule,
            next_evaluation: Instant::now(),
            last_evaluated: None,
            wait: None,
        };
        let mut states: Vec<ScheduleState<'_>> = self.schedules.iter().map(new_state).collect();
        while !states.is_empty() {
            let shard_index = match self.find_home().await {
                Ok(Some(home)) => home.shard_index,
                Ok(None) => {
                    sleep(EVALUATION_BACKOFF.pause_after(1) * 3).await;
                    continue;
                }
                Err(error) => {
                    let delay = delay_after_error(group, &error, EVALUATION_BACKOFF.pause_after(1) * 3);
                    if self.end_drain(error) {
                        return;
                    }
                    sleep(delay).await;
                    continue;
                }
            };
            shards[shard_index].started().await;
            let Some(slots) = Slots::of(&shards[shard_index].inbox, &self.schedules) else {
                return;
            };
            self.evaluate_while_home(shard_index, &slots, &mut states).await;
        }
    }

    /// Makes a consumer that stops when it is drained end with `error`, if that is permanent. Returns whether it will.
    fn end_drain(&self, error: Error) -> bool {
        let drain = self.parts.drain.as_ref().filter(|_| !error.is_retryable());
        drain.map(|drain| drain.fail(error)).is_some()
    }

    /// Returns the [home shard](HomeShard). Returns `None` if a shard is unreachable, or if the shards do not yet agree
    /// on the home.
    async fn find_home(&self) -> Result<Option<HomeShard>> {
        let Parts { shards, .. } = &*self.parts;
        match self
            .home
            .find(|shard_index| shards[shard_index].health.is_available())
            .await?
        {
            HomeLookup::Home(home) => {
                *self.unreachable_shard.lock() = UnreachableShard::None;
                return Ok(Some(home));
            }
            HomeLookup::Unreachable(shard) if shards.len() > 1 => self.record_unreachable(shard),
            HomeLookup::Unreachable(_) | HomeLookup::Unsettled => {}
        }
        Ok(None)
    }

    fn record_unreachable(&self, shard: usize) {
        let mut unreachable_shard = self.unreachable_shard.lock();
        match *unreachable_shard {
            UnreachableShard::None => *unreachable_shard = UnreachableShard::Since(Instant::now()),
            UnreachableShard::Since(time) if time.elapsed() >= SHARD_WARN_THRESHOLD => {
                *unreachable_shard = UnreachableShard::Reported;
                let group = self.parts.shards[0].inbox.group();
                tracing::warn!(
                    code = "schedules_wait_for_shard",
                    %group, shard,
                    help = "Bring the database of `shard` back. Schedules then resume automatically, but runs that \
                            were due during a long outage count as missed, so the schedule's policy may skip them.",
                    "a shard is unreachable; schedules wait until all shards respond, so that no job runs twice"
                );
            }
            UnreachableShard::Since(_) | UnreachableShard::Reported => {}
        }
    }

    /// Evaluates the schedules in this shard until they move to another shard, or none is left in `states`.
    async fn evaluate_while_home(&self, shard_index: usize, slots: &Slots<'_>, states: &mut Vec<ScheduleState<'_>>) {
        let (shard, group) = (&self.parts.shards[shard_index], slots.inbox.group());
        let mut clock = StoreClock::default();
        while let Some((index, state)) = (states.iter_mut().enumerate()).min_by_key(|(_, state)| state.next_evaluation)
        {
            if timeout_at(state.next_evaluation, self.evaluation_requested.notified())
                .await
                .is_ok()
            {
                for state in &mut *states {
                    state.next_evaluation = Instant::now();
                }
                continue;
            }
            let (delay, is_done) = if shard.health.is_available() {
                match self.evaluate(shard_index, slots, state, &mut clock).await {
                    Ok(NextEvaluation::After(delay)) => (delay, true),
                    Ok(NextEvaluation::Again(delay)) => (delay, false),
                    Ok(NextEvaluation::HomeMoved) => return,
                    Err(error) => (
                        delay_after_error(group, &error, EVALUATION_BACKOFF.pause_after(1)),
                        self.end_drain(error),
                    ),
                }
            } else {
                state.wait = None;
                state.last_evaluated = None;
                (EVALUATION_BACKOFF.pause_after(1), false)
            };
            state.next_evaluation = Instant::now() + delay;
            if is_done && self.parts.drain.is_some() {
                states.remove(index);
            }
        }
    }

    async fn evaluate(
        &self,
        shard_index: usize,
        slots: &Slots<'_>,
        state: &mut ScheduleState<'_>,
        clock: &mut StoreClock,
    ) -> Result<NextEvaluation> {
        let (mut context, firing) = clock.evaluation_context(&self.parts.shards[shard_index], slots).await?;
        // A wait that we have not confirmed for so long was interrupted by an outage, or the clock has stepped back.
        let is_current =
            |(_, latest): &(SystemTime, SystemTime)| (*latest..=*latest + GRACE_PERIOD).contains(&context.now);
        context.waiting_since = state.wait.filter(is_current).map(|(first, _)| first);
        if firing == Firing::AwaitsRepair {
            // The runs that become due from now on are late, not missed.
            state.wait = Some((context.waiting_since.unwrap_or(context.now), context.now));
            return Ok(NextEvaluation::After(MAX_POLL_INTERVAL / 4));
        }
        let read_at = Instant::now();
        match self.find_home().await? {
            Some(home) if home.shard_index == shard_index => context.home_since = home.since,
            Some(_) => return Ok(NextEvaluation::HomeMoved),
            None => return Ok(NextEvaluation::Again(EVALUATION_BACKOFF.pause_after(1) * 3)),
        }
        context.is_paused |= self.parts.shards[shard_index].pause.is_on();
        if context.is_paused {
            state.last_evaluated = None;
        }
        let _guard = self.evaluation_lock.lock().await;
        let Some(evaluation) = slots.evaluate(state.schedule, context, state.last_evaluated).await? else {
            return Ok(NextEvaluation::Again(MIN_EVALUATION_INTERVAL));
        };
        state.wait = None;
        if context.is_paused {
            return Ok(NextEvaluation::After(MAX_POLL_INTERVAL * 2));
        }
        state.last_evaluated = Some(context.now);
        self.lateness.record(evaluation.lateness);
        if evaluation.due <= context.now {
            return Ok(NextEvaluation::Again(Duration::ZERO));
        }
        let remaining = since(context.now, evaluation.due).saturating_sub(read_at.elapsed());
        Ok(NextEvaluation::After(
            remaining.clamp(MIN_EVALUATION_INTERVAL, MAX_EVALUATION_INTERVAL),
        ))
    }
}

/// Returns `default` for a retryable error. For any other error, logs a warning and returns a much longer delay.
fn delay_after_error(group: &ConsumerGroup, error: &Error, default: Duration) -> Duration {
    if error.is_retryable() {
        return default;
    }
    warn_poll_failed(group, error);
    PERMANENT_ERROR_DELAY
}

fn warn_poll_failed(group: &ConsumerGroup, error: &Error) {
    tracing::warn!(
        code = "timer_poll_failed",
        %group, error = format!("{error:#}"),
        help = "Fix the cause in `error`. Timers and schedules are late until then.",
        "could not fire this group's timers; they are not lost, and will be retried later"
    );
}
