//! [`Room`]: how many jobs we can accept from each lane, and the rule that divides a dequeue among lanes.
//!
//! The rule is the scheduler's: higher priorities first, then the tenant with the fewest jobs, then in turns. Jobs
//! without a tenant count as one more tenant. A lane's jobs take no room from a lane that would overtake them, so that
//! what we have read ahead never keeps out a more urgent job.

use std::collections::BTreeSet;

use inbox_core::{LaneQuota, Priority, Take};

use super::window::Window;
use crate::engine::job::class::{Class, Tenant};
use crate::engine::options::Options;
use crate::engine::scheduler::{Load, Scheduler, Shares, Source};

/// The prefetch byte limit is split among this many dequeues. If one dequeue could use up the whole limit, the next
/// could not run while the workers process those messages.
const TAKES_PER_BYTE_LIMIT: usize = 4;

/// The state of the rest of the consumer at one moment.
pub(crate) struct Situation<'s> {
    pub(crate) scheduler: &'s Scheduler,
    pub(crate) rates: &'s Rates,
    /// Whether the consumer may dequeue.
    pub(crate) is_active: bool,
    /// How many dequeued jobs are on their way back to the store.
    pub(crate) returning: usize,
    pub(crate) is_available: &'s dyn Fn(usize) -> bool,
    /// Whether a [drain](crate::engine::parts::drain) has finished with the lane of this name.
    pub(crate) is_drained: &'s dyn Fn(&str) -> bool,
}

/// What the rate limits allow at one moment. Empty if none applies.
#[derive(Default)]
pub(crate) struct Rates {
    pub(crate) consumer: Option<Allowance>,
    /// In the order of `Policies::rate_limits`.
    pub(crate) routes: Vec<Allowance>,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Allowance {
    /// How many runs the limit allows in the next moments. That many jobs are worth having in memory.
    pub(crate) runs_soon: usize,
    /// Whether the limit is known to allow no run in the next second.
    pub(crate) has_long_wait: bool,
}

impl Rates {
    pub(super) fn of_route(&self, options: &Options, route: usize) -> Option<Allowance> {
        let index = options.policies.limited_routes[route].rate_limit?;
        self.routes.get(index).copied()
    }
}

impl Allowance {
    /// Returns how many more jobs may wait in memory. It is zero until half of them have started, so that we do not
    /// dequeue them one by one.
    const fn room(self, waiting: usize) -> usize {
        if waiting <= self.runs_soon / 2 {
            self.runs_soon - waiting
        } else {
            0
        }
    }
}

/// Returns how many more jobs of this priority a limited route can start soon.
pub(super) fn route_room(
    options: &Options,
    scheduler: &Scheduler,
    rates: &Rates,
    route: usize,
    priority: Priority,
) -> usize {
    rate_room(options, scheduler, rates, route, priority).min(concurrency_room(options, scheduler, route, priority))
}

fn rate_room(options: &Options, scheduler: &Scheduler, rates: &Rates, route: usize, priority: Priority) -> usize {
    rates.of_route(options, route).map_or(usize::MAX, |rate| {
        let sharing = options.policies.sharing_a_limit(route);
        rate.room(
            sharing
                .map(|other| scheduler.census.of_route(other).waiting_from(priority))
                .sum(),
        )
    })
}

fn concurrency_room(options: &Options, scheduler: &Scheduler, route: usize, priority: Priority) -> usize {
    let Some(limit) = options.policies.limited_routes[route].concurrency_limit else {
        return usize::MAX;
    };
    let (max_running, ahead) = (
        options.policies.concurrency_limits[limit],
        scheduler.limiter.runs_soon(limit),
    );
    let room = (max_running.saturating_add(ahead)).saturating_sub(scheduler.census.of_route(route).held_from(priority));
    if room > ahead / 2 { room } else { 0 }
}

/// A lane that a dequeue could ask for.
pub(super) struct Candidate<'c> {
    pub(super) name: &'c str,
    pub(super) class: Class,
    /// Among equals, the lane with the lowest turn goes first.
    pub(super) turn: (u64, u64),
    pub(super) claim: Claim,
    /// Whether the lane has no tenant, and has not been served for a while.
    pub(super) is_neglected: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Claim {
    /// The lane has jobs, and competes for the room.
    Share,
    /// The lane probably has no job. It gets what its share would be, but takes nothing from the others unless it uses
    /// that.
    Probe,
    /// Like `Probe`, with at most this quota.
    Sample(usize),
    /// The lane is a [flood](super::window), and gets this quota on top of the room.
    Flood(usize),
}

pub(super) struct Room<'r> {
    options: &'r Options,
    pub(super) situation: &'r Situation<'r>,
    /// How many jobs we may hold, and how many more bytes.
    capacity: Load,
    window: usize,
    ceiling: usize,
    /// The most runnable jobs per dequeue.
    max_take: usize,
}

impl<'r> Room<'r> {
    pub(super) fn new(options: &'r Options, window: &Window, situation: &'r Situation<'r>) -> Self {
        let scheduler = situation.scheduler;
        let mut capacity = scheduler.capacity(Source::Store, window.read_ahead());
        capacity -= Load {
            messages: situation.returning,
            bytes: scheduler.held(Source::Store).bytes,
        };
        // One dequeue is in flight at a time, so it must be able to supply all idle workers.
        let for_idle_workers = scheduler.idle_workers().saturating_mul(options.store_batch());
        // No job could overtake those that wait for the consumer's rate limit.
        let waiting = scheduler.census.all().waiting_from(Priority::Low);
        let for_rate = situation.rates.consumer.map_or(usize::MAX, |rate| rate.room(waiting));
        let max_take = window.size().max(for_idle_workers).min(for_rate);
        Self {
            options,
            situation,
            capacity,
            window: window.size(),
            ceiling: window.ceiling(),
            max_take: if capacity.bytes == 0 { 0 } else { max_take },
        }
    }

    /// Returns whether we hold at least as many jobs as we should.
    pub(super) fn is_exceeded(&self) -> bool {
        self.situation.scheduler.held(Source::Store).messages >= self.capacity.messages
    }

    /// Returns the room for jobs of normal priority, without a tenant or a limit.
    pub(super) fn for_ordinary_jobs(&self) -> usize {
        self.worth_a_request(Priority::Normal, self.held_by(Class::default()))
    }

    /// Returns whether a job that we do not know of yet could start before those that we hold.
    pub(super) fn can_be_overtaken(&self) -> bool {
        self.worth_a_request(Priority::High, 0) > 0
    }

    /// Returns how many jobs of this class to dequeue now, whatever the limit of its tenant.
    pub(super) fn for_class(&self, class: Class) -> usize {
        let for_route = class
            .route
            .map_or(usize::MAX, |route| self.for_route(route, class.priority));
        self.worth_a_request(class.priority, self.held_by(class)).min(for_route)
    }

    /// Returns whether the limits of a class's route and tenant allow another job.
    pub(super) fn within_limits(&self, class: Class) -> bool {
        self.for_tenant(class) > 0
            && class
                .route
                .is_none_or(|route| self.for_route(route, class.priority) > 0)
    }

    /// Returns how many of the tenant's jobs run, or would start before another of this class.
    pub(super) fn held_by(&self, class: Class) -> usize {
        let count = self.situation.scheduler.census.of_tenant(class.tenant);
        count.running() + count.waiting_from(class.priority)
    }

    /// Returns how many jobs count against a lane.
    ///
    /// A lane without a tenant can hold tenants' jobs too: those that version 0.2 has delayed, and a backlog that another
    /// consumer has skipped. One long job without a tenant must not keep those out, so now and then it counts as none,
    /// unless such jobs have more than half of the workers.
    fn standing(&self, lane: &Candidate) -> usize {
        let held = self.held_by(lane.class);
        if lane.is_neglected && held <= self.options.store_slots() / 2 {
            0
        } else {
            held
        }
    }

    fn for_route(&self, route: usize, priority: Priority) -> usize {
        route_room(
            self.options,
            self.situation.scheduler,
            self.situation.rates,
            route,
            priority,
        )
    }

    /// A tenant may read ahead in proportion to its limit, as the consumer does in proportion to its workers. Under
    /// other limits it must not, because its waiting jobs would take their room from the other tenants.
    fn for_tenant(&self, class: Class) -> usize {
        let Some(limit) = class.tenant.limit(self.options.tenant_concurrency) else {
            return usize::MAX;
        };
        let has_other_limits = self.options.rate.is_some() || !self.options.policies.limited_routes.is_empty();
        let read_ahead = if has_other_limits {
            1
        } else {
            (self.capacity.messages / self.options.store_slots()).max(1)
        };
        limit.saturating_mul(read_ahead).saturating_sub(self.held_by(class))
    }

    /// Returns the room for a tenant that has `held` jobs, and how many waiting jobs would start before its next one.
    fn at(&self, priority: Priority, held: usize) -> (usize, usize) {
        let scheduler = self.situation.scheduler;
        let waiting = scheduler.census.all().waiting_from(Priority::Low);
        let mut overtaken = 0;
        for (tenant, count) in scheduler.census.tenants() {
            let (running, all) = (count.running(), count.waiting_from(Priority::Low));
            let ahead = match tenant.limit(self.options.tenant_concurrency) {
                Some(limit) if running >= limit => 0,
                _ => {
                    let equal = count.waiting(priority);
                    count.waiting_from(priority) - equal + equal.min((held + 1).saturating_sub(running))
                }
            };
            overtaken += all - ahead;
        }
        // The other waiting jobs are delayed, and the capacity already allows for those.
        let overtaken = overtaken.min(scheduler.ready_from(Source::Store));
        let room =
            (self.capacity.messages.saturating_add(overtaken)).saturating_sub(scheduler.held(Source::Store).messages);
        (room.min(self.max_take), waiting - overtaken)
    }

    /// Like [`at`](Self::at), but zero if the workers have jobs, and the room is too small to justify a round trip.
    fn worth_a_request(&self, priority: Priority, held: usize) -> usize {
        let (room, ahead) = self.at(priority, held);
        let has_supply = ahead > 0 && self.situation.scheduler.can_start_from(Source::Store);
        if has_supply && room < self.window.div_ceil(2).min(self.max_take) {
            0
        } else {
            room
        }
    }

    /// Divides a dequeue among lanes. Also returns how many runnable jobs we have room for.
    pub(super) fn divide(&self, mut candidates: Vec<Candidate>) -> (Take, usize) {
        let has_tenants = candidates.iter().any(|lane| lane.class.tenant != Tenant::NONE);
        for lane in &mut candidates {
            lane.is_neglected &= has_tenants;
        }
        candidates.sort_by_cached_key(|lane| (lane.class.priority, self.standing(lane), lane.turn));
        let mut division = Division {
            room: self,
            granted: 0,
            by_route: vec![0; self.options.policies.limited_routes.len()],
            runnable: self.for_ordinary_jobs(),
            floods: 0,
        };
        let mut lanes = Vec::new();
        let count = |jobs: usize| u32::try_from(jobs).unwrap_or(u32::MAX);
        for equals in candidates.chunk_by(|first, second| first.class.priority == second.class.priority) {
            let quotas = equals
                .iter()
                .zip(division.quotas(equals))
                .filter(|(_, quota)| *quota > 0);
            lanes.extend(quotas.map(|(lane, quota)| LaneQuota::new(lane.name, count(quota))));
        }
        let Division { runnable, floods, .. } = division;
        let options = self.options;
        let take = Take::new(count((runnable + floods).min(self.ceiling)), options.lease)
            .lanes(lanes)
            .per_key(count(options.store_batch()))
            .bytes(self.capacity.bytes.min(options.prefetch_bytes / TAKES_PER_BYTE_LIMIT));
        (take, runnable)
    }

    /// Returns each tenant's share of the workers, where one of the tenants `with_jobs` in the store has less than that.
    pub(super) fn shares(&self, with_jobs: impl Iterator<Item = Class>) -> Shares {
        let with_jobs: Vec<Class> = with_jobs.collect();
        Shares(Priority::ALL.map(|priority| {
            let stored = || with_jobs.iter().filter(|class| class.priority == priority);
            let waiting = (self.situation.scheduler.census.tenants()).filter(|(_, count)| count.waiting(priority) > 0);
            let tenants: BTreeSet<Tenant> = (stored().map(|class| class.tenant))
                .chain(waiting.map(|(tenant, _)| tenant))
                .collect();
            let share = self.options.store_slots().div_ceil(tenants.len().max(1));
            let is_contested = stored().any(|class| self.held_by(*class) < share);
            if is_contested { share } else { usize::MAX }
        }))
    }
}

/// The state of [`Room::divide`], from one priority to the next.
struct Division<'d> {
    room: &'d Room<'d>,
    /// The quotas of the lanes that have jobs, in total and by limited route.
    granted: usize,
    by_route: Vec<usize>,
    runnable: usize,
    floods: usize,
}

impl Division<'_> {
    /// Returns the quotas of lanes of one priority, which are in the order of their claim to the next job.
    fn quotas(&mut self, lanes: &[Candidate]) -> Vec<usize> {
        let (room, priority) = (self.room, lanes[0].class.priority);
        let held: Vec<usize> = lanes.iter().map(|lane| room.standing(lane)).collect();
        let mut rivals: Vec<usize> = (0..lanes.len())
            .filter(|index| lanes[*index].claim == Claim::Share && self.left_for(lanes[*index].class, 0) > 0)
            .collect();
        let mut quotas = vec![0; lanes.len()];
        for (index, lane) in lanes.iter().enumerate().filter(|(_, lane)| lane.claim != Claim::Share) {
            let total = room.worth_a_request(priority, held[index]);
            let share = total.saturating_sub(self.granted).div_ceil(rivals.len() + 1);
            let probe = share.min(self.left_for(lane.class, 0));
            quotas[index] = match lane.claim {
                Claim::Flood(quota) if total > 0 && room.for_tenant(lane.class) > 0 => {
                    self.floods += quota;
                    quota.max(probe)
                }
                Claim::Sample(quota) => quota.min(probe),
                _ => probe,
            };
            if quotas[index] > 0 {
                self.runnable = self.runnable.max(total);
            }
        }
        if rivals
            .first()
            .is_none_or(|first| room.worth_a_request(priority, held[*first]) == 0)
        {
            return quotas;
        }

        // Hand out one job at a time. A tenant can have several lanes, and the first of them keeps its count.
        let first_lane = |index: usize| {
            lanes
                .iter()
                .position(|lane| lane.class.tenant == lanes[index].class.tenant)
        };
        let tenant_of: Vec<usize> = (0..lanes.len()).filter_map(first_lane).collect();
        let mut by_tenant = vec![0; lanes.len()];
        loop {
            let level = |index: usize| held[index] + by_tenant[tenant_of[index]];
            let Some(index) = rivals
                .iter()
                .copied()
                .min_by_key(|index| (level(*index), quotas[*index]))
            else {
                break;
            };
            let (class, tenant) = (lanes[index].class, tenant_of[index]);
            let total = room.at(priority, level(index)).0.saturating_sub(self.granted);
            let left = total.min(self.left_for(class, by_tenant[tenant]));
            let jobs = if rivals.len() == 1 { left } else { left.min(1) };
            if total == 0 {
                break;
            } else if jobs == 0 {
                rivals.retain(|other| *other != index);
            }
            quotas[index] += jobs;
            by_tenant[tenant] += jobs;
            self.granted += jobs;
            if let Some(route) = class.route {
                self.by_route[route] += jobs;
            }
        }
        self.runnable = self.runnable.max(self.granted);
        quotas
    }

    /// Returns how many more jobs the limits allow a class whose tenant has been `granted` some already.
    fn left_for(&self, class: Class, granted: usize) -> usize {
        let (options, Situation { scheduler, rates, .. }) = (self.room.options, self.room.situation);
        let for_route = class.route.map_or(usize::MAX, |route| {
            let shared = options
                .policies
                .sharing_a_limit(route)
                .map(|other| self.by_route[other]);
            let rate = rate_room(options, scheduler, rates, route, class.priority).saturating_sub(shared.sum());
            rate.min(concurrency_room(options, scheduler, route, class.priority).saturating_sub(self.by_route[route]))
        });
        for_route.min(self.room.for_tenant(class).saturating_sub(granted))
    }
}
