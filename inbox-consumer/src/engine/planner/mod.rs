//! [`Planner`]: decides when to dequeue, from which lanes, and how much. It does no I/O, takes no lock and reads no
//! clock. The caller [records](Planner::record) what happens, and asks for the [next](Planner::next) step.
//!
//! | Question | Module |
//! | --- | --- |
//! | When? | [`polling`], unless a lane is known to have jobs |
//! | Which lanes exist? | [`lanes`], and [`family`] for tenants |
//! | How many jobs? | [`window`] |
//! | How many from each lane? | [`quotas`] |
//!
//! Requests come in *rounds*. A round visits the shards in turn until a dequeue returns jobs. Before a dequeue, it
//! lists the shard's lanes if what we know is out of date. One request is in flight at a time, because each response
//! determines the next quotas.

mod family;
mod lanes;
pub(crate) mod missing_destinations;
mod notification_backoff;
mod offers;
mod polling;
mod quotas;
mod window;

use std::time::Duration;

use inbox_core::for_consumers::Wakeup;
use inbox_core::store::internal::Offer;
use inbox_core::{PendingState, Take, Taken};
use tokio::time::Instant;

pub(crate) use self::lanes::Request;
use self::lanes::{Lanes, Listing};
use self::missing_destinations::MissingDestinations;
use self::notification_backoff::WorkerState;
use self::offers::Offers;
pub(crate) use self::polling::DueTimes;
use self::polling::{Polling, TakeResult, TakeTrigger};
pub(crate) use self::quotas::{Allowance, Rates, Situation};
use self::quotas::{Room, route_room};
use self::window::Window;
use crate::engine::job::Job;
use crate::engine::options::Options;
use crate::engine::scheduler::{Scheduler, Shares};

/// How long the runnable jobs at the end of a [flood](window) may wait for a worker before we return them to the store,
/// where other consumers can run them.
const SURPLUS_TIMEOUT: Duration = Duration::from_millis(500);

/// A store may end a dequeue early once it has picked a payload larger than this. A short result with such a payload
/// therefore does not prove that nothing else is due.
const SMALL_PAYLOAD: usize = 64 << 10;

#[derive(Debug)]
pub(crate) enum Step {
    /// Send this request to the shard with this index, and record its response or failure.
    Send(usize, Request),
    /// Return the jobs that wait for a worker to the store.
    Release,
    /// Do nothing before the next event, or this time.
    Wait(Option<Instant>),
}

pub(crate) enum Event<'e> {
    /// The response to a [`Request::List`].
    Listed(Vec<String>),
    /// The response to a [`Request::Take`]. Pass each job that we can run to [`Planner::place`] afterwards.
    Taken {
        take: &'e Take,
        taken: &'e Taken,
        /// When this process last enqueued a message that it has not dequeued since.
        latest_enqueue: Option<Instant>,
        /// Whether we hold a job with an ordering key, behind which a new message may be blocked.
        holds_keys: bool,
    },
    /// The request failed. Its shard gets no further request until it has [recovered](Self::Recovered).
    Failed,
    Recovered(usize),
    /// A dequeued job goes back to the store, because we cannot run it.
    Skipped {
        job: &'e Job,
        is_overdue: bool,
    },
    /// We have put a due job into a shard's lane.
    Stored(usize, &'e str),
    /// Jobs have started on a worker.
    Started(&'e [Job]),
    /// A batch from the store has finished. `elapsed` is set if it shows how fast the handlers are.
    Finished {
        has_keys: bool,
        elapsed: Option<Duration>,
    },
    Due(DueTimes),
    /// This process has enqueued a message.
    Woken(Wakeup),
    /// The store sent a notification about a new message.
    Notified,
    Offered(Offer),
}

/// Where a dequeued job goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Placement {
    Scheduler,
    /// Back to the store, into the [lane](Job::due_lane) of its route's limits and of its tenant.
    OwnLane,
}

struct Round {
    /// `None` if we have no room for ordinary jobs, and only look for some that would overtake those that we hold.
    trigger: Option<TakeTrigger>,
    /// The number of shards still to visit, including the current one.
    shards_left: usize,
    /// Set once a dequeue from the current shard was empty. We try again only if another lane may have jobs.
    empty: Option<TakeResult>,
    in_flight: Option<InFlight>,
}

enum InFlight {
    List(Listing),
    /// Has how many runnable jobs we have room for.
    Take(usize),
}

pub(crate) struct Planner<'p> {
    options: &'p Options,
    polling: Polling,
    offers: Offers,
    window: Window,
    shards: Vec<Shard<'p>>,
    /// The shard that the round is visiting, or that the next round visits first.
    current: usize,
    round: Option<Round>,
    /// When the latest request was sent.
    sent_at: Option<Instant>,
    /// How many more runnable jobs of the latest dequeue we have room for.
    spare: usize,
    release_at: Option<Instant>,
}

struct Shard<'p> {
    lanes: Lanes<'p>,
    has_failed: bool,
}

impl<'p> Planner<'p> {
    /// `seed` selects the tenant that goes first. It must differ between processes, or short-lived ones would all serve
    /// the same tenants.
    pub(crate) fn new(options: &'p Options, signature: &'p str, shards: usize, seed: u64) -> Self {
        let shard = |_| Shard {
            lanes: Lanes::new(options, signature, seed),
            has_failed: false,
        };
        Self {
            options,
            polling: Polling::new(options.poll_interval),
            offers: Offers::default(),
            window: Window::new(options),
            shards: (0..shards).map(shard).collect(),
            current: 0,
            round: None,
            sent_at: None,
            spare: 0,
            release_at: None,
        }
    }

    /// Returns what to do now. Call this again after any step other than [`Step::Wait`].
    pub(crate) fn next(&mut self, situation: &Situation, missing: &mut MissingDestinations, now: Instant) -> Step {
        if self.round.as_ref().is_some_and(|round| round.in_flight.is_some()) {
            return Step::Wait(None);
        }
        let room = Room::new(self.options, &self.window, situation);
        if self.release_at.take_if(|time| *time <= now).is_some() && room.is_exceeded() {
            return Step::Release;
        }
        if !situation.is_active {
            self.offers.needs_take(false);
            self.end_round(TakeResult::EmptyButInconclusive, false, now);
            return Step::Wait(None);
        }
        let is_new_round = self.round.is_none();
        if is_new_round {
            match self.next_round(&room, situation, now) {
                Some((time, trigger)) if time <= now => self.start_round(trigger, now),
                later => return Step::Wait(later.map(|(time, _)| time).into_iter().chain(self.release_at).min()),
            }
        }
        while let Some(round) = &mut self.round {
            let Shard { lanes, has_failed } = &mut self.shards[self.current];
            let request = if *has_failed || !(situation.is_available)(self.current) {
                None
            } else if let Some(listing) = lanes.next_listing(&room, missing, now) {
                Some((listing.request(), InFlight::List(listing)))
            } else if round.empty.is_some() && !lanes.can_dequeue(&room) {
                None
            } else {
                let (take, runnable) = lanes.next_take(&room, missing, now);
                // Even without any lane, a dequeue returns the messages whose lease has expired.
                let is_wanted = take.limit > 0 && (round.trigger.is_some() || !take.lanes.is_empty());
                is_wanted.then_some((Request::Take(take), InFlight::Take(runnable)))
            };
            if let Some((request, in_flight)) = request {
                (round.in_flight, self.sent_at) = (Some(in_flight), Some(now));
                return Step::Send(self.current, request);
            }
            self.leave_shard(now);
        }
        self.sent_at = Some(now);
        // A reason for another round may have come during the requests of this one.
        Step::Wait((!is_new_round).then_some(now))
    }

    /// Returns when to start the next round, and its trigger.
    fn next_round(
        &mut self,
        room: &Room,
        situation: &Situation,
        now: Instant,
    ) -> Option<(Instant, Option<TakeTrigger>)> {
        let scheduler = situation.scheduler;
        let workers = match scheduler.idle_workers() {
            0 => WorkerState::AllBusy,
            _ if scheduler.limiter.is_any_full() => WorkerState::AtConcurrencyLimit,
            _ => WorkerState::SomeIdle,
        };
        let is_offered = (self.offers).needs_take(workers == WorkerState::SomeIdle && !self.polling.is_quiet(now));
        let has_work = (self.usable(situation.is_available)).any(|lanes| lanes.can_dequeue(room));
        if room.for_ordinary_jobs() > 0 {
            let (time, trigger) = if is_offered {
                (now, TakeTrigger::Hint)
            } else {
                self.polling.next_take(workers, has_work, now)
            };
            Some((time, Some(trigger)))
        } else if has_work {
            Some((now, None))
        } else {
            let time = self.sent_at.filter(|_| room.can_be_overtaken())?;
            Some((time + self.options.poll_interval, None))
        }
    }

    fn start_round(&mut self, trigger: Option<TakeTrigger>, now: Instant) {
        if trigger.is_some() {
            self.polling.record_take_start(now);
            self.offers.record_take_start();
        }
        for shard in &mut self.shards {
            shard.lanes.start_round(trigger.is_none());
        }
        self.round = Some(Round {
            trigger,
            shards_left: self.shards.len(),
            empty: None,
            in_flight: None,
        });
    }

    /// Moves on from a shard that has no job for us.
    fn leave_shard(&mut self, now: Instant) {
        self.current = (self.current + 1) % self.shards.len();
        if let Some(round) = &mut self.round {
            let result = round.empty.take().unwrap_or(TakeResult::EmptyButInconclusive);
            round.shards_left -= 1;
            if round.shards_left == 0 {
                self.end_round(result, false, now);
            }
        }
    }

    fn end_round(&mut self, result: TakeResult, was_offered: bool, now: Instant) {
        if let Some(trigger) = self.round.take().and_then(|round| round.trigger) {
            self.polling.record_take_result(trigger, result, was_offered, now);
        }
    }

    pub(crate) fn record(&mut self, event: Event, now: Instant) {
        let elapsed = self.sent_at.map_or(Duration::ZERO, |time| now - time);
        match event {
            Event::Listed(names) => {
                if let Some(InFlight::List(listing)) = self.take_in_flight() {
                    (self.shards[self.current].lanes).record_listing(listing, &names, elapsed, now);
                }
            }
            Event::Taken {
                take,
                taken,
                latest_enqueue,
                holds_keys,
            } => {
                if let Some(InFlight::Take(runnable)) = self.take_in_flight() {
                    self.spare = runnable;
                }
                self.window.record_response(taken.messages.len(), elapsed);
                self.polling.set_latest_enqueue(latest_enqueue);
                self.record_take(take, taken, holds_keys, now);
            }
            Event::Failed => {
                self.take_in_flight();
                self.offers.record_take_result(&[], false);
                self.window.record_failure(elapsed);
                self.shards[self.current].has_failed = true;
                self.leave_shard(now);
            }
            Event::Recovered(shard) => {
                (self.shards[shard].has_failed, self.spare) = (false, usize::MAX);
                self.polling.add_due_times(DueTimes::now(), now);
            }
            Event::Skipped { job, is_overdue } => {
                self.offers.decline(job.message().id);
                self.shards[job.shard].lanes.record_skip(&job.pending.lane, is_overdue);
            }
            Event::Stored(shard, lane) => {
                if !self.shards[shard].lanes.record_due_job(lane) {
                    self.polling.yield_to_peers(now);
                    self.hand_over(now);
                }
            }
            Event::Started(jobs) => self.offers.record_start(jobs),
            Event::Finished { has_keys, elapsed } => {
                // Finishing a message unblocks the next one with its ordering key. Also, unless the last dequeue showed
                // that notifications work, new messages may have arrived unnoticed.
                if has_keys || !self.polling.has_won_race() {
                    self.polling.add_due_times(DueTimes::now(), now);
                }
                if let Some(elapsed) = elapsed {
                    self.window.record_batch(elapsed);
                }
            }
            Event::Due(due_times) => {
                if due_times.quiet.is_some_and(|quiet| !quiet.is_zero()) {
                    self.hand_over(now);
                }
                self.polling.add_due_times(due_times, now);
            }
            Event::Woken(wakeup) => self.polling.wake(wakeup, now),
            Event::Notified => self.polling.notify(now),
            Event::Offered(offer) => {
                self.polling.record_offer(now);
                self.offers.receive(offer);
            }
        }
    }

    fn take_in_flight(&mut self) -> Option<InFlight> {
        self.round.as_mut()?.in_flight.take()
    }

    fn record_take(&mut self, take: &Take, taken: &Taken, holds_keys: bool, now: Instant) {
        let messages = &taken.messages;
        let sizes = || messages.iter().map(|pending| pending.message.payload.len());
        // A store may also return only the messages whose lease has expired.
        let is_cut_short = sizes().sum::<usize>() >= take.bytes
            || sizes().any(|size| size >= SMALL_PAYLOAD)
            || messages.iter().any(|pending| pending.state == PendingState::Running);
        let has_seen_all = self.shards.len() == 1 && !taken.has_named_lanes;
        let was_offered = self.offers.record_take_result(messages, has_seen_all);
        let lanes = &mut self.shards[self.current].lanes;
        lanes.record_take(take, taken, is_cut_short);
        let result = match messages.len() {
            0 if holds_keys => TakeResult::EmptyButInconclusive,
            0 => TakeResult::Empty,
            1 if take.limit > 1 && has_seen_all && !is_cut_short => TakeResult::OnlyDueMessage,
            1 => TakeResult::OneMessage,
            _ => TakeResult::SeveralMessages,
        };
        if !messages.is_empty() {
            self.current = (self.current + 1) % self.shards.len();
            self.end_round(result, was_offered, now);
        } else if let Some(round) = &mut self.round {
            round.empty = Some(result);
            if !lanes.are_in_use() {
                self.leave_shard(now);
            }
        }
    }

    /// Decides where a job of the latest dequeue goes. Add it to the scheduler, if it goes there, before the next call.
    pub(crate) fn place(&mut self, job: &Job, scheduler: &Scheduler, rates: &Rates, now: Instant) -> Placement {
        let lanes = &self.shards[job.shard].lanes;
        // The rest of a full lane may be a flood, with other routes' jobs behind it. A job therefore moves as soon as
        // its limits have no room, although it could wait in memory for a moment.
        let lacks_room = |route| {
            lanes.has_more(&job.pending.lane)
                && route_room(self.options, scheduler, rates, route, job.class.priority) == 0
        };
        let is_throttled =
            !job.class.is_from_backlog && (job.class.route.is_some_and(lacks_room) || self.has_backlog(job));
        let moves = is_throttled || job.is_outside_tenant_lane();
        // Small dequeues can be too slow to reach a route's limit, and the spare workers would then never get to the
        // jobs of other routes.
        let is_blocked =
            moves || !job.class.is_from_backlog && self.options.leaves_workers_free(job.concurrency_limit());
        self.shards[job.shard].lanes.record_job(&job.pending.lane, is_blocked);
        if moves {
            self.offers.decline(job.message().id);
            return Placement::OwnLane;
        }
        match self.spare.checked_sub(1) {
            Some(spare) => self.spare = spare,
            None => self.release_at = Some(now + SURPLUS_TIMEOUT),
        }
        Placement::Scheduler
    }

    /// Returns whether jobs wait in the store for the limits of `job`, so that it must not overtake them.
    pub(crate) fn has_backlog(&self, job: &Job) -> bool {
        let mut working = self.shards.iter().filter(|shard| !shard.has_failed);
        (job.class.route).is_some_and(|route| working.any(|shard| shard.lanes.has_backlog(route, job.class.priority)))
    }

    /// Returns how many jobs one tenant may run until the request in flight has returned. Otherwise, the jobs that we
    /// hold would take the free workers from tenants that run fewer jobs, but have none in memory.
    pub(crate) fn shares(&self, situation: &Situation) -> Shares {
        let mut lanes = self
            .usable(situation.is_available)
            .filter(|lanes| lanes.has_tenants())
            .peekable();
        // Jobs on their way back to the store take up room, so they can postpone the next request.
        if self.round.is_none() && situation.returning == 0 || lanes.peek().is_none() {
            return Shares::UNLIMITED;
        }
        let room = Room::new(self.options, &self.window, situation);
        room.shares(lanes.flat_map(|lanes| lanes.tenants_with_jobs(&room)))
    }

    pub(crate) const fn is_in_round(&self) -> bool {
        self.round.is_some()
    }

    /// Returns whether the store had no job that can start soon, and none is known to have become due since.
    pub(crate) fn is_drained(&self, situation: &Situation, now: Instant) -> bool {
        let has_work_soon = |lanes: &Lanes| lanes.has_work_soon(situation.rates, situation.is_drained);
        self.round.is_none() && self.polling.is_idle(now) && !self.usable(situation.is_available).any(has_work_soon)
    }

    /// Returns whether jobs have waited too long for a consumer that can run them.
    pub(crate) fn has_overdue(&self) -> bool {
        self.shards.iter().any(|shard| shard.lanes.has_overdue())
    }

    fn usable(&self, is_available: &dyn Fn(usize) -> bool) -> impl Iterator<Item = &Lanes<'p>> {
        let shards = self.shards.iter().enumerate();
        shards.filter_map(move |(index, shard)| (!shard.has_failed && is_available(index)).then_some(&shard.lanes))
    }

    /// Notifies the other instances of messages that we cannot process.
    fn hand_over(&mut self, now: Instant) {
        if let Some(notify_all) = self.offers.handover() {
            self.polling.expect_handover(now);
            notify_all();
        }
    }
}
