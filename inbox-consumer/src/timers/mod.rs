//! Fires timers and schedules. Each waits in a [slot](inbox_core::for_consumers::timers::Slot), and its messages are enqueued in
//! the transaction that changes the slot. So none can fire twice.
//!
//! Timers keep their order, because one consumer or relay, the [leader](leadership), fires them in [rounds](round). Schedules do
//! not queue behind them, because each process [visits](visit) those that it declares.

mod clock;
mod firing;
mod lateness;
mod leadership;
mod requests;
mod round;
pub(crate) mod schedule;
mod slots;
mod visit;

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use inbox_core::for_consumers::timers::Slot;
use inbox_core::for_consumers::{self, meter};
use inbox_core::{ConsumerGroup, Error, ErrorKind, Result, RetryPolicy};
use tokio::sync::{Mutex, Notify};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use self::clock::StoreClock;
use self::firing::since;
use self::lateness::Lateness;
use self::leadership::Leadership;
pub(crate) use self::requests::Request;
use self::round::{PAUSE_AFTER_REFUSAL, Visits};
use self::schedule::Schedule;
pub(crate) use self::slots::Slots;
pub(crate) use self::visit::Moment;
use crate::engine::extension::{Background, Extension};
use crate::engine::options::TimeSource;
use crate::engine::parts::Parts;
use crate::engine::store::with_store_timeout;
use crate::group::home::{Found, Home, HomeShard};

/// Most groups have no timers, so a consumer asks this rarely until it has seen one.
const POLL_WITHOUT_TIMERS: Duration = Duration::from_secs(2);

/// The leader polls for all, so it does so at least this often. The others ask for the leadership as often.
const LONGEST_POLL: Duration = Duration::from_secs(1);

/// A schedule is visited at its times, and this often in between.
const VISIT_INTERVAL: Duration = Duration::from_secs(5);

/// The shortest time between two visits, unless runs are left over. So the runs of a very fast schedule come in batches.
const SHORTEST_INTERVAL: Duration = Duration::from_millis(20);

/// The pause after a visit has failed. Its jitter separates the processes.
const VISIT_PAUSE: RetryPolicy =
    RetryPolicy::never().with_pauses(Duration::from_millis(100), Duration::from_millis(100));

/// A warning says that schedules wait for a shard after this time. Shards also need some to start.
const PATIENCE_WITH_A_SHARD: Duration = Duration::from_secs(10);

/// Fires the group's timers, and the schedules that this consumer declares.
pub(crate) struct TimerTasks {
    pub(crate) home: Arc<Home>,
    pub(crate) schedules: Vec<Schedule>,
}

impl Extension for TimerTasks {
    fn check_settings(&self, parts: &Parts) -> Result<()> {
        let inbox = &parts.shards[0].inbox;
        for (position, schedule) in self.schedules.iter().enumerate() {
            Slot::group(inbox.group())?;
            if Slots::of(inbox, &self.schedules).is_none() {
                let message = "this store has no schedules; ask its author to implement `Pending::replace`";
                return Err(Error::new(ErrorKind::Unsupported, message));
            }
            if self.schedules[..position]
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
        let timers = Arc::new(Timers {
            home: Arc::clone(&self.home),
            schedules: self.schedules.clone(),
            parts: Arc::clone(parts),
            lateness: Lateness::default(),
            visit_is_wanted: Notify::new(),
            visit: Mutex::new(()),
            silence: parking_lot::Mutex::new(Silence::None),
        });
        for position in 0..parts.shards.len() {
            let firing = Arc::clone(&timers).keep_firing(position, background.shutdown.clone());
            background.spawn_lease_holder(Box::pin(firing));
        }
        if !self.schedules.is_empty() {
            let visiting = timers.keep_visiting(background.shutdown.clone());
            background.spawn_lease_holder(Box::pin(visiting));
        }
        Ok(())
    }
}

/// The timers and schedules of a running consumer.
struct Timers {
    home: Arc<Home>,
    schedules: Vec<Schedule>,
    parts: Arc<Parts>,
    lateness: Lateness,
    visit_is_wanted: Notify,
    /// Held while a visit can commit.
    visit: Mutex<()>,
    silence: parking_lot::Mutex<Silence>,
}

/// Whether a shard keeps the schedules waiting, because it does not say which one is the home.
#[derive(Clone, Copy)]
enum Silence {
    None,
    Since(Instant),
    Reported,
}

/// What a process knows of the timers of one shard.
struct Firer<'a> {
    leadership: Leadership<'a>,
    clock: StoreClock,
    has_timers: bool,
    /// Reports an operator's pause for as long as it is kept.
    pause: Option<meter::Outage>,
}

/// What a process knows of a schedule that it declares.
struct Visitor<'a> {
    schedule: &'a Schedule,
    next_visit: Instant,
    /// By the store's clock, and only if the process could work all the time since then.
    last_visit: Option<SystemTime>,
}

enum NextVisit {
    After(Duration),
    /// Another shard keeps the schedules now.
    Elsewhere,
}

impl Timers {
    /// Fires the timers of one shard until `stop`. It finishes its round first, or the next process would overtake those timers.
    async fn keep_firing(self: Arc<Self>, position: usize, stop: CancellationToken) {
        let (shard, poll_interval) = (&self.parts.shards[position], self.parts.options.poll_interval);
        let Some(slots) = Slots::of(&shard.inbox, &self.schedules) else {
            return;
        };
        let (Ok(of_slots), Ok(leadership)) = (shard.inbox.for_group(slots.group.clone()), Leadership::new(&slots))
        else {
            return;
        };
        let mut was_set = for_consumers::wakeups(&of_slots);
        let mut firer = Firer {
            leadership,
            clock: StoreClock::default(),
            has_timers: false,
            pause: None,
        };
        stop.run_until_cancelled(shard.started()).await;
        while let Some(may_fire) = stop
            .run_until_cancelled(self.may_fire(position, &slots, &mut firer))
            .await
        {
            let pause = match may_fire {
                Ok(true) => tokio::select! {
                    biased;
                    pause = self.fire(position, &slots) => pause,
                    never = firer.leadership.keep() => match never {},
                },
                Ok(false) if firer.has_timers => Ok(LONGEST_POLL),
                Ok(false) => Ok(poll_interval.max(POLL_WITHOUT_TIMERS)),
                Err(error) => Err(error),
            };
            meter::lateness(shard.inbox.group(), self.lateness.current());
            let pause = pause.unwrap_or_else(|error| pause_after(shard.inbox.group(), &error, LONGEST_POLL));
            if pause.is_zero() {
                // A store that never waits would otherwise keep the thread.
                tokio::task::yield_now().await;
            } else if firer.has_timers {
                stop.run_until_cancelled(sleep(pause)).await;
            } else {
                let woken = stop.run_until_cancelled(timeout(pause, was_set.changed())).await;
                firer.has_timers = matches!(woken, Some(Ok(Ok(()))));
            }
        }
        firer.leadership.resign().await;
    }

    async fn may_fire(&self, position: usize, slots: &Slots<'_>, firer: &mut Firer<'_>) -> Result<bool> {
        let (shard, group) = (&self.parts.shards[position], slots.inbox.group());
        if !shard.health.is_available() || shard.pause.is_on() {
            return Ok(false);
        }
        if !firer.has_timers {
            let first = with_store_timeout(slots.inbox, slots.store.list_pending(&slots.group, None, None, 1)).await?;
            firer.has_timers = !first.is_empty();
        }
        if !firer.has_timers || !firer.leadership.claim().await? {
            firer.pause = None;
            return Ok(false);
        }
        let is_paused = firer.clock.is_paused(slots).await?;
        if is_paused && firer.pause.is_none() {
            tracing::warn!(%group, "an operator has paused the timers; `inbox timers resume` continues them");
            firer.pause = Some(meter::timers_paused(group));
        } else if !is_paused && firer.pause.take().is_some() {
            tracing::info!(%group, "an operator has resumed the timers");
        }
        Ok(!is_paused)
    }

    /// Fires some due timers, and returns the pause until the next round.
    async fn fire(&self, position: usize, slots: &Slots<'_>) -> Result<Duration> {
        let Parts { options, shards, .. } = &*self.parts;
        let visits = match self.home.known() {
            _ if shards.iter().any(|shard| !shard.health.is_available()) => Visits::Nowhere,
            Some(home) if home != position => Visits::InAnotherShard,
            Some(_) | None => Visits::Here,
        };
        let round = slots.fire_due(visits).await?;
        self.lateness.note(round.lateness);
        if round.calls_for_a_visit {
            self.visit_is_wanted.notify_one();
        }
        Ok(if round.taken > 0 {
            Duration::ZERO
        } else {
            options.poll_interval.min(LONGEST_POLL)
        })
    }

    /// Visits the schedules that the consumer declares until `stop`. It finishes its visit first, or nobody would report the runs
    /// that this has skipped.
    async fn keep_visiting(self: Arc<Self>, stop: CancellationToken) {
        let stopped = async {
            stop.cancelled().await;
            self.visit.lock().await
        };
        tokio::select! {
            biased;
            _ = stopped => {}
            () = self.visit_each_home() => {}
        }
    }

    async fn visit_each_home(&self) {
        let Parts { shards, .. } = &*self.parts;
        let group = shards[0].inbox.group();
        for schedule in &self.schedules {
            if let Some(reason) = schedule.times().doubt() {
                let schedule = schedule.name();
                tracing::warn!(%group, schedule, reason, "the cron expression may not mean what it seems to");
            }
        }
        let visitor = |schedule| Visitor {
            schedule,
            next_visit: Instant::now(),
            last_visit: None,
        };
        let mut visitors: Vec<Visitor<'_>> = self.schedules.iter().map(visitor).collect();
        loop {
            let position = match self.find_home().await {
                Ok(Some(home)) => home.position,
                Ok(None) => {
                    sleep(VISIT_PAUSE.pause_after(1) * 3).await;
                    continue;
                }
                Err(error) => {
                    sleep(pause_after(group, &error, VISIT_PAUSE.pause_after(1) * 3)).await;
                    continue;
                }
            };
            shards[position].started().await;
            let Some(slots) = Slots::of(&shards[position].inbox, &self.schedules) else {
                return;
            };
            self.visit_while_home(position, &slots, &mut visitors).await;
        }
    }

    /// Returns `None` unless all shards agree on the home.
    async fn find_home(&self) -> Result<Option<HomeShard>> {
        let Parts { shards, .. } = &*self.parts;
        match self
            .home
            .find(|position| shards[position].health.is_available())
            .await?
        {
            Found::Home(position) => {
                *self.silence.lock() = Silence::None;
                return Ok(Some(position));
            }
            Found::NoAnswer(shard) if shards.len() > 1 => self.note_silence_of(shard),
            Found::NoAnswer(_) | Found::Unsettled => {}
        }
        Ok(None)
    }

    fn note_silence_of(&self, shard: usize) {
        let mut silence = self.silence.lock();
        match *silence {
            Silence::None => *silence = Silence::Since(Instant::now()),
            Silence::Since(time) if time.elapsed() >= PATIENCE_WITH_A_SHARD => {
                *silence = Silence::Reported;
                let group = self.parts.shards[0].inbox.group();
                tracing::warn!(%group, shard, "schedules wait until all shards answer, so that no run happens in two");
            }
            Silence::Since(_) | Silence::Reported => {}
        }
    }

    /// Visits the schedules in a shard, until another one keeps them.
    async fn visit_while_home(&self, position: usize, slots: &Slots<'_>, visitors: &mut [Visitor<'_>]) {
        let (shard, group) = (&self.parts.shards[position], slots.inbox.group());
        let mut clock = StoreClock::default();
        while let Some(visitor) = visitors.iter_mut().min_by_key(|visitor| visitor.next_visit) {
            if timeout_at(visitor.next_visit, self.visit_is_wanted.notified())
                .await
                .is_ok()
            {
                for visitor in &mut *visitors {
                    visitor.next_visit = Instant::now();
                }
                continue;
            }
            let pause = if shard.health.is_available() {
                match self.visit(position, slots, visitor, &mut clock).await {
                    Ok(NextVisit::After(pause)) => pause,
                    Ok(NextVisit::Elsewhere) => return,
                    Err(error) => pause_after(group, &error, VISIT_PAUSE.pause_after(1)),
                }
            } else {
                visitor.last_visit = None;
                VISIT_PAUSE.pause_after(1)
            };
            visitor.next_visit = Instant::now() + pause;
        }
    }

    async fn visit(
        &self,
        position: usize,
        slots: &Slots<'_>,
        visitor: &mut Visitor<'_>,
        clock: &mut StoreClock,
    ) -> Result<NextVisit> {
        let mut moment = clock.moment(slots).await?;
        let read_at = Instant::now();
        match self.find_home().await? {
            Some(home) if home.position == position => moment.home_since = home.since,
            Some(_) => return Ok(NextVisit::Elsewhere),
            None => return Ok(NextVisit::After(VISIT_PAUSE.pause_after(1) * 3)),
        }
        moment.is_paused |= self.parts.shards[position].pause.is_on();
        if moment.is_paused {
            visitor.last_visit = None;
        }
        let _visit = self.visit.lock().await;
        let Some(visited) = slots.visit(visitor.schedule, moment, visitor.last_visit).await? else {
            return Ok(NextVisit::After(SHORTEST_INTERVAL));
        };
        if moment.is_paused {
            return Ok(NextVisit::After(LONGEST_POLL * 2));
        }
        visitor.last_visit = Some(moment.now);
        self.lateness.note(visited.lateness);
        if visited.due <= moment.now {
            return Ok(NextVisit::After(Duration::ZERO));
        }
        let left = since(moment.now, visited.due).saturating_sub(read_at.elapsed());
        Ok(NextVisit::After(left.clamp(SHORTEST_INTERVAL, VISIT_INTERVAL)))
    }
}

/// Returns the `usual` pause, unless the error does not pass by itself.
fn pause_after(group: &ConsumerGroup, error: &Error, usual: Duration) -> Duration {
    if error.is_retryable() {
        return usual;
    }
    tracing::warn!(%group, error = format!("{error:#}"), "cannot fire timers; trying again later");
    PAUSE_AFTER_REFUSAL
}
