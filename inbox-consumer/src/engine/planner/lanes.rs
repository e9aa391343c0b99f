//! [`Lanes`]: what a consumer knows about the lanes of one shard.
//!
//! A *scan* lists the shard's [families](super::family), and jumps over the tenants of large ones. Most groups have only
//! the default lane, and a dequeue reports whether there are others, so their consumers scan only at startup.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use inbox_core::{Priority, Take, Taken};
use tokio::time::Instant;

use super::family::{Access, Family, PAGE_SIZE, Supply, family_name};
use super::missing_destinations::MissingDestinations;
use super::quotas::{Candidate, Claim, Rates, Room};
use crate::engine::job::class::{Class, Tenant};
use crate::engine::options::Options;

/// How often a busy consumer scans, while there are named lanes. It spends at most a tenth of its time on that.
const SCAN_INTERVAL: Duration = Duration::from_millis(250);

/// How many lanes one request of a scan lists. Some stores need a round trip for each.
const SCAN_SIZE: u32 = 4;

/// How often we dequeue a job from the lanes that we have skipped, to see how long their jobs have waited.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(60);

/// Only one in this many samples includes the backlogs of other consumers' routes. A long wait is normal there, and a
/// sample sends its job to the back of the lane.
const SAMPLES_PER_BACKLOG_SAMPLE: u32 = 60;

/// A request to one shard.
#[derive(Debug, Clone)]
pub(crate) enum Request {
    List { before: Option<String>, limit: u32 },
    Take(Take),
}

/// A request for the names of lanes.
pub(super) enum Listing {
    Scan { before: Option<String> },
    Page { family: String, before: String },
}

impl Listing {
    pub(super) fn request(&self) -> Request {
        let (before, limit) = match self {
            Self::Scan { before } => (before.clone(), SCAN_SIZE),
            Self::Page { before, .. } => (Some(before.clone()), PAGE_SIZE),
        };
        Request::List { before, limit }
    }
}

/// A round scans at most once.
enum Scan {
    /// The round has not scanned, and does so if the last scan is too old.
    Idle,
    Wanted(Progress),
    Done,
}

#[derive(Default)]
struct Progress {
    before: Option<String>,
    families: BTreeSet<String>,
    elapsed: Duration,
}

pub(super) struct Lanes<'p> {
    options: &'p Options,
    signature: &'p str,
    seed: u64,
    /// By name. Always has the default lane.
    families: BTreeMap<String, Family>,
    /// Whether the last dequeue reported named lanes.
    is_reported: bool,
    scan: Scan,
    /// When the last scan is too old, or `None` if we have to scan in any case.
    stale_at: Option<Instant>,
    sample_at: Option<Instant>,
    samples: u32,
    /// The number of dequeues so far.
    turn: u64,
}

impl<'p> Lanes<'p> {
    pub(super) fn new(options: &'p Options, signature: &'p str, seed: u64) -> Self {
        Self {
            options,
            signature,
            seed,
            families: [(String::new(), Family::of("", options, signature, seed, 0))].into(),
            is_reported: false,
            scan: Scan::Idle,
            stale_at: None,
            sample_at: None,
            samples: 0,
            turn: 0,
        }
    }

    fn family(&mut self, lane: &str) -> &mut Family {
        let new = || Family::of(lane, self.options, self.signature, self.seed, self.turn);
        self.families.entry(family_name(lane).into()).or_insert_with(new)
    }

    /// Returns whether there may be lanes other than the default one.
    pub(super) fn are_in_use(&self) -> bool {
        self.is_reported || self.families.len() > 1
    }

    /// Set `may_not_dequeue` if the round may end without a dequeue that could report new lanes.
    pub(super) fn start_round(&mut self, may_not_dequeue: bool) {
        self.is_reported |= may_not_dequeue;
        if matches!(self.scan, Scan::Done) {
            self.scan = Scan::Idle;
        }
    }

    /// Returns the listing that has to precede the next dequeue, if any.
    pub(super) fn next_listing(
        &mut self,
        room: &Room,
        missing: &mut MissingDestinations,
        now: Instant,
    ) -> Option<Listing> {
        if matches!(self.scan, Scan::Idle) && self.stale_at.is_none_or(|time| time <= now && self.are_in_use()) {
            self.scan = Scan::Wanted(Progress::default());
        }
        if let Scan::Wanted(Progress { before, .. }) = &self.scan {
            return Some(Listing::Scan { before: before.clone() });
        }
        let (name, family) = self.families.iter_mut().find(|(_, family)| match family.access {
            Access::Destinations => missing.start_page(family.priority, now),
            _ => family.needs_page(room),
        })?;
        Some(Listing::Page {
            before: family.turn_page(name, room),
            family: name.clone(),
        })
    }

    pub(super) fn record_listing(&mut self, listing: Listing, names: &[String], elapsed: Duration, now: Instant) {
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        let turn = self.turn;
        if let Listing::Page { family: prefix, .. } = listing {
            let own = names.partition_point(|name| family_name(name) == prefix);
            if let Some(family) = self.families.get_mut(&prefix) {
                family.record_page(&names[..own], turn);
            }
            return;
        }
        let Scan::Wanted(mut progress) = std::mem::replace(&mut self.scan, Scan::Done) else {
            return;
        };
        progress.elapsed += elapsed;
        let last = names.get(SCAN_SIZE as usize - 1).map(|name| family_name(name));
        for lanes in names.chunk_by(|first, second| family_name(first) == family_name(second)) {
            let (name, family) = (family_name(lanes[0]), self.family(lanes[0]));
            if last == Some(name) {
                family.expect_new_tenants();
            } else if family.has_tenants() {
                family.record_all_tenants(lanes, turn);
            }
            progress.families.insert(name.into());
        }
        progress.before = last.map(String::from);
        match progress.before {
            Some(_) => self.scan = Scan::Wanted(progress),
            None => self.finish_scan(&progress, now),
        }
    }

    fn finish_scan(&mut self, found: &Progress, now: Instant) {
        self.stale_at = Some(now + SCAN_INTERVAL.max(10 * found.elapsed));
        self.is_reported &= !found.families.is_empty();
        let is_sample_due = self.sample_at.is_none_or(|time| time <= now);
        let samples_backlogs = self.samples % SAMPLES_PER_BACKLOG_SAMPLE == 0;
        self.families.retain(|name, family| match family.access {
            Access::Skipped { is_overdue } if is_sample_due && found.families.contains(name) => {
                if samples_backlogs || !family.is_backlog {
                    family.access = Access::Sample { is_overdue };
                }
                true
            }
            // A lane is not listed while its only job is out for a sample.
            Access::Skipped { is_overdue: true } if !is_sample_due => true,
            // We may have put a job into the lane during the scan.
            _ => name.is_empty() || found.families.contains(name) || family.has_due_jobs(),
        });
        if is_sample_due {
            (self.sample_at, self.samples) = (Some(now + SAMPLE_INTERVAL), self.samples.wrapping_add(1));
        }
    }

    /// Returns the next dequeue, and how many runnable jobs we have room for.
    pub(super) fn next_take(&mut self, room: &Room, missing: &MissingDestinations, now: Instant) -> (Take, usize) {
        let mut destinations = Vec::new();
        for family in self
            .families
            .values()
            .filter(|family| family.access == Access::Destinations)
        {
            let page = family.members.iter().map(|member| &*member.name);
            let quotas = missing.quotas(family.priority, page, now).into_iter();
            destinations.extend(quotas.map(|(name, quota)| (name, family.priority, quota)));
        }
        let turn = self.turn;
        let probes = destinations.iter().map(|(name, priority, quota)| Candidate {
            name,
            class: Class {
                priority: *priority,
                ..Class::default()
            },
            // A single message goes first, so that a busy lane cannot keep it out. The open lanes take every other turn.
            turn: (if *quota == 1 || turn % 2 == 0 { 0 } else { u64::MAX }, 0),
            claim: Claim::Sample(*quota),
            is_neglected: false,
        });
        let known = self.families.values_mut().flat_map(|family| family.candidates(turn));
        let candidates = probes
            .chain(known)
            .filter(|lane| !(room.situation.is_drained)(lane.name));
        room.divide(candidates.collect())
    }

    pub(super) fn record_take(&mut self, take: &Take, taken: &Taken, is_cut_short: bool) {
        if taken.has_named_lanes && !self.are_in_use() {
            self.stale_at = None;
        }
        self.is_reported = taken.has_named_lanes;
        self.turn += 1;
        let mut counts: HashMap<&str, u32> = HashMap::new();
        for same in taken.messages.chunk_by(|first, second| first.lane == second.lane) {
            *counts.entry(&same[0].lane).or_default() += u32::try_from(same.len()).unwrap_or(u32::MAX);
        }
        let mut left = take.limit;
        for asked in &take.lanes {
            let jobs = counts.get(&*asked.lane).copied().unwrap_or(0);
            let is_reached = jobs > 0 || left > 0 && !is_cut_short;
            let is_full = is_cut_short || jobs >= asked.quota.min(left);
            left = left.saturating_sub(jobs);
            let Some(family) = self.families.get_mut(family_name(&asked.lane)).filter(|_| is_reached) else {
                continue;
            };
            let supply = if is_full { Supply::Due } else { Supply::Empty };
            family.record_take(&asked.lane, jobs, supply, self.turn);
            if taken.messages.is_empty() {
                family.distrust_page();
            }
        }
        if taken.messages.is_empty() && self.are_in_use() && matches!(self.scan, Scan::Idle) {
            self.scan = Scan::Wanted(Progress::default());
        }
    }

    /// Records a dequeued job. See [`flood_quota`](super::window::flood_quota) for `is_blocked`.
    pub(super) fn record_job(&mut self, lane: &str, is_blocked: bool) {
        if let Some(family) = self.families.get_mut(family_name(lane)) {
            family.record_job(lane, is_blocked);
        }
    }

    pub(super) fn record_skip(&mut self, lane: &str, is_overdue: bool) {
        self.record_job(lane, true);
        if let Some(family) = self
            .families
            .get_mut(family_name(lane))
            .filter(|family| family.has_our_skip)
        {
            family.access = Access::Skipped { is_overdue };
        }
    }

    /// Records that we have put a due job into a lane. Returns `false` if the job is one that we cannot run.
    pub(super) fn record_due_job(&mut self, lane: &str) -> bool {
        let turn = self.turn;
        let family = self.family(lane);
        // Whoever stores a job in the default lane also asks for a poll, which respects a relay's quiet period.
        if !lane.is_empty() {
            family.record_due_job(lane, turn);
        }
        !family.has_our_skip
    }

    /// Returns whether the last dequeue from a lane left jobs behind.
    pub(super) fn has_more(&self, lane: &str) -> bool {
        let family = self.families.get(family_name(lane));
        family.is_some_and(|family| family.has_due_jobs() || family.has_more_pages())
    }

    /// Returns whether there is room for the jobs of a lane that may have some.
    pub(super) fn can_dequeue(&self, room: &Room) -> bool {
        self.families.values().any(|family| {
            let lanes = family
                .unchecked()
                .filter(|(name, ..)| !(room.situation.is_drained)(name));
            let classes = lanes
                .map(|(_, class, _)| class)
                .filter(|class| room.within_limits(*class));
            let first = classes.min_by_key(|class| room.held_by(*class));
            first.is_some_and(|class| room.for_class(class) > 0) || family.needs_page(room)
        })
    }

    /// Returns whether a lane may have jobs, apart from those whose rate limit allows no run in the next second.
    pub(super) fn has_work_soon(&self, rates: &Rates, is_drained: &dyn Fn(&str) -> bool) -> bool {
        self.families.values().any(|family| {
            let rate = family.route.and_then(|route| rates.of_route(self.options, route));
            let has_jobs = family.has_more_pages() || family.unchecked().any(|(name, ..)| !is_drained(name));
            has_jobs && rate.is_none_or(|rate| !rate.has_long_wait)
        })
    }

    /// Returns whether jobs of this priority or a higher one are due in the backlog of one of a route's limits.
    pub(super) fn has_backlog(&self, route: usize, priority: Priority) -> bool {
        let shares_a_limit = |other| {
            self.options
                .policies
                .sharing_a_limit(route)
                .any(|sharing| sharing == other)
        };
        (self.families.values()).any(|family| {
            family.priority <= priority && family.route.is_some_and(shares_a_limit) && family.has_due_jobs()
        })
    }

    pub(super) fn has_tenants(&self) -> bool {
        self.families.values().any(Family::has_tenants)
    }

    /// Returns the classes of the lanes that have due jobs, and whose limits allow another.
    pub(super) fn tenants_with_jobs(&self, room: &Room) -> impl Iterator<Item = Class> {
        let lanes = self.families.values().flat_map(Family::unchecked);
        // The jobs that only move to their tenants' lanes need no share of the workers.
        let lanes = lanes.filter(|(_, class, _)| class.tenant != Tenant::UNKNOWN);
        let due = lanes.filter(|(name, _, is_due)| *is_due && !(room.situation.is_drained)(name));
        due.map(|(_, class, _)| class)
            .filter(|class| room.within_limits(*class))
    }

    pub(super) fn has_overdue(&self) -> bool {
        let is_overdue = |access| {
            matches!(
                access,
                Access::Skipped { is_overdue: true } | Access::Sample { is_overdue: true }
            )
        };
        self.families.values().any(|family| is_overdue(family.access))
    }
}
