//! [`Family`]: one lane without a tenant, or all the lanes that differ only in their tenant.
//!
//! There can be a lane for every tenant, so we know only one *page* of them at a time, and those whose jobs we hold. We
//! list the next page when every tenant of this one has had its turn. A listing therefore costs about one lane per job.

use inbox_core::Priority;
use inbox_core::for_consumers::queue::{Lane, Owner};

use super::quotas::{Candidate, Claim, Room};
use super::window::flood_quota;
use crate::engine::job::class::{Class, Tenant};
use crate::engine::options::Options;

/// How many tenants one request lists.
pub(super) const PAGE_SIZE: u32 = 64;

/// A lane without a tenant is [neglected](Candidate::is_neglected) after this many dequeues.
const MAX_TURNS_WITHOUT_TENANT: u64 = 16;

/// Sorts after every tenant's hash.
const AFTER_TENANTS: char = '~';

/// Returns the name of a lane's family: its own name, or the prefix that it shares with other tenants' lanes.
pub(super) fn family_name(lane: &str) -> &str {
    let tenant_at = lane.match_indices('/').nth(2);
    tenant_at.map_or(lane, |(index, _)| &lane[..=index])
}

/// What we know about the due jobs in a lane.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Supply {
    /// The last dequeue got less than it asked for.
    Empty,
    /// No dequeue has asked since the lane was listed, or since a job may have become due.
    Unknown,
    /// The last dequeue got all that it asked for, or we have put a job there since.
    Due,
}

/// Whether we dequeue from a family.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    Open,
    /// We have [skipped](crate::engine::source::store) its jobs. Has whether the last sample had waited too long.
    Skipped {
        is_overdue: bool,
    },
    /// We have skipped its jobs, but dequeue one to see how long it has waited. If we can run that job after all, the
    /// family is open until we have to skip again.
    Sample {
        is_overdue: bool,
    },
    /// The tenants are a relay's [missing destinations](super::missing_destinations).
    Destinations,
}

pub(super) struct Member {
    pub(super) name: String,
    tenant: Tenant,
    supply: Supply,
    /// The number of the dequeue that last served the lane, or after which we learned of it.
    turn: u64,
    /// Whether the lane has not been served since it was listed.
    awaits_turn: bool,
    last_jobs: LastJobs,
}

impl Member {
    fn can_take_turn(&self, room: &Room) -> bool {
        self.awaits_turn && !(room.situation.is_drained)(&self.name)
    }
}

/// How far we have got through a family's tenants, which are listed in descending order.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Pages {
    /// The lane after which the next page starts, or `None` to start from the top.
    cursor: Option<String>,
    /// How many more times the listing has to reach the last tenant before it has seen all. It can start in the middle.
    passes_left: u8,
    /// Whether the last page had all tenants.
    is_whole: bool,
    /// How many jobs we have dequeued since the last page.
    jobs: u32,
}

/// The jobs that the last dequeue got from a family or a lane. See [`flood_quota`].
#[derive(Clone, Copy, Default)]
struct LastJobs {
    blocked: usize,
    runnable: usize,
}

impl LastJobs {
    const fn add(&mut self, is_blocked: bool) {
        if is_blocked {
            self.blocked += 1;
        } else {
            self.runnable += 1;
        }
    }

    const fn were_runnable(self) -> bool {
        self.runnable > 0 && self.runnable >= self.blocked
    }
}

pub(super) struct Family {
    pub(super) priority: Priority,
    /// The limited route whose backlog this is.
    pub(super) route: Option<usize>,
    pub(super) access: Access,
    /// Whether the family is the backlog of any route, which need not be ours.
    pub(super) is_backlog: bool,
    /// Whether the lanes' names have our signature.
    pub(super) has_our_skip: bool,
    pub(super) members: Vec<Member>,
    /// `None` for a lane without a tenant.
    pages: Option<Pages>,
    last_jobs: LastJobs,
    seed: u64,
}

impl Family {
    /// Creates the family of the lane with this name. A family of tenants starts without members.
    pub(super) fn of(name: &str, options: &Options, signature: &str, seed: u64, turn: u64) -> Self {
        let (lane, prefix) = (Lane::parse(name).unwrap_or_default(), family_name(name));
        let has_our_skip = lane.is_skipped_by(signature);
        let pages = (prefix != name).then(|| Pages {
            cursor: (lane.owner != Owner::Destination).then(|| format!("{prefix}{seed:016x}")),
            passes_left: 0,
            is_whole: false,
            jobs: 0,
        });
        let mut family = Self {
            priority: lane.priority,
            route: options.policies.route_of(&lane.owner).filter(|_| !has_our_skip),
            access: match lane.owner {
                _ if has_our_skip => Access::Skipped { is_overdue: false },
                Owner::Destination if pages.is_some() => Access::Destinations,
                _ => Access::Open,
            },
            is_backlog: matches!(lane.owner, Owner::Route(_)),
            has_our_skip,
            members: Vec::new(),
            pages,
            last_jobs: LastJobs::default(),
            seed,
        };
        if !family.has_tenants() {
            family.add(name, Supply::Unknown, turn);
            if lane.owner == Owner::Tenants {
                // Its jobs only move, so the running jobs without a tenant must not count against it.
                family.members[0].tenant = Tenant::UNKNOWN;
            }
        }
        family
    }

    pub(super) const fn has_tenants(&self) -> bool {
        self.pages.is_some()
    }

    pub(super) const fn is_dequeued(&self) -> bool {
        matches!(self.access, Access::Open | Access::Sample { .. })
    }

    pub(super) fn has_due_jobs(&self) -> bool {
        self.is_dequeued() && self.members.iter().any(|member| member.supply == Supply::Due)
    }

    /// Returns whether there may be tenants with jobs that we do not know.
    pub(super) fn has_more_pages(&self) -> bool {
        self.is_dequeued() && self.pages.as_ref().is_some_and(|pages| pages.passes_left > 0)
    }

    /// Returns the lanes that may have due jobs, each with whether we know that it has.
    pub(super) fn unchecked(&self) -> impl Iterator<Item = (&str, Class, bool)> {
        let members = self.dequeued().filter(|member| member.supply != Supply::Empty);
        members.map(|member| (&*member.name, self.class(member.tenant), member.supply == Supply::Due))
    }

    /// Returns the lanes that a dequeue may ask for.
    fn dequeued(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().take(match self.access {
            Access::Open => usize::MAX,
            Access::Sample { .. } => 1,
            Access::Skipped { .. } | Access::Destinations => 0,
        })
    }

    const fn class(&self, tenant: Tenant) -> Class {
        Class {
            priority: self.priority,
            route: self.route,
            tenant,
            is_from_backlog: self.route.is_some(),
        }
    }

    fn add(&mut self, name: &str, supply: Supply, turn: u64) {
        match self.members.iter_mut().find(|member| member.name == name) {
            Some(member) => (member.supply, member.awaits_turn) = (supply, true),
            None => self.members.push(Member {
                name: name.into(),
                tenant: Tenant::from_hash(&name[family_name(name).len()..]),
                supply,
                turn,
                awaits_turn: true,
                last_jobs: LastJobs::default(),
            }),
        }
    }

    /// Records that we have put a due job into a lane.
    pub(super) fn record_due_job(&mut self, name: &str, turn: u64) {
        if self.members.len() < PAGE_SIZE as usize || self.members.iter().any(|member| member.name == name) {
            self.add(name, Supply::Due, turn);
        } else {
            self.expect_new_tenants();
        }
    }

    pub(super) fn expect_new_tenants(&mut self) {
        if let Some(pages) = &mut self.pages {
            pages.passes_left = if pages.cursor.is_some() { 2 } else { 1 };
        }
    }

    /// Returns whether a tenant that we do not know could have a better claim to the room than those that we do.
    pub(super) fn needs_page(&self, room: &Room) -> bool {
        let is_next = |member: &&Member| member.can_take_turn(room) && room.held_by(self.class(member.tenant)) == 0;
        // A dequeue for more tenants would be expensive, so a few may get several jobs each.
        let wanted = || room.for_class(self.class(Tenant::UNKNOWN)).min(PAGE_SIZE as usize / 2);
        self.has_more_pages() && self.members.iter().filter(is_next).count() < wanted()
    }

    /// Returns the name before which the next page starts, and forgets the tenants that have had their turn and have no
    /// job here.
    pub(super) fn turn_page(&mut self, prefix: &str, room: &Room) -> String {
        let (priority, is_whole) = (self.priority, self.pages.as_ref().is_some_and(|pages| pages.is_whole));
        let (census, is_open) = (&room.situation.scheduler.census, self.is_dequeued());
        let is_held = |tenant| census.of_tenant(tenant).held_from(priority) > 0;
        let is_next = |member: &Member| is_open && member.can_take_turn(room);
        // If one page has all tenants, they keep their turns.
        self.members
            .retain(|member| is_whole || is_held(member.tenant) || is_next(member));
        let cursor = self.pages.as_ref().and_then(|pages| pages.cursor.clone());
        cursor.unwrap_or_else(|| format!("{prefix}{AFTER_TENANTS}"))
    }

    /// Records the response to the request from [`turn_page`](Self::turn_page), without other families' lanes.
    pub(super) fn record_page(&mut self, names: &[&str], turn: u64) {
        let Some(pages) = &mut self.pages else { return };
        let is_last = names.len() < PAGE_SIZE as usize;
        if is_last && pages.cursor.is_none() {
            return self.record_all_tenants(names, turn);
        }
        pages.cursor = names.last().filter(|_| !is_last).map(|name| (*name).into());
        pages.passes_left = pages.passes_left.saturating_sub(is_last.into());
        (pages.is_whole, pages.jobs) = (false, 0);
        // The tenants that we kept from the last page go behind the new ones.
        for member in self.members.iter_mut().filter(|member| !member.awaits_turn) {
            member.turn = turn + 1;
        }
        for name in names {
            self.add(name, Supply::Due, turn);
        }
    }

    pub(super) fn record_all_tenants(&mut self, names: &[&str], turn: u64) {
        self.members.retain(|member| names.contains(&&*member.name));
        for name in names {
            self.add(name, Supply::Due, turn);
        }
        self.pages = Some(Pages {
            cursor: None,
            passes_left: 0,
            is_whole: true,
            jobs: 0,
        });
    }

    /// Returns the lanes that the next dequeue could ask for. Until it does, we no longer know them to be empty.
    pub(super) fn candidates(&mut self, turn: u64) -> impl Iterator<Item = Candidate<'_>> {
        for member in self.members.iter_mut().filter(|member| member.supply == Supply::Empty) {
            member.supply = Supply::Unknown;
        }
        let (this, LastJobs { blocked, runnable }) = (&*self, self.last_jobs);
        // One tenant's flood must not get another tenant more jobs than its share.
        let may_be_flood = |member: &Member| !member.last_jobs.were_runnable();
        let floods = this.members.iter().filter(|member| may_be_flood(member)).count();
        let flood = flood_quota(blocked, runnable).div_ceil(floods.max(1));
        this.dequeued().map(move |member| Candidate {
            is_neglected: !this.has_tenants() && turn.saturating_sub(member.turn) >= MAX_TURNS_WITHOUT_TENANT,
            name: &member.name,
            class: this.class(member.tenant),
            turn: (member.turn, member.tenant.rank_from(this.seed)),
            claim: match (this.access, member.supply) {
                (Access::Sample { .. }, _) => Claim::Sample(1),
                (_, Supply::Due) if flood > 0 && may_be_flood(member) => Claim::Flood(flood),
                (_, Supply::Due) => Claim::Share,
                (_, Supply::Unknown | Supply::Empty) => Claim::Probe,
            },
        })
    }

    /// Records that dequeue number `turn` has reached a lane, and got `jobs` from it.
    pub(super) fn record_take(&mut self, name: &str, jobs: u32, supply: Supply, turn: u64) {
        self.last_jobs = LastJobs::default();
        let Some(index) = self.members.iter().position(|member| member.name == name) else {
            return;
        };
        let member = &mut self.members[index];
        let was_new = std::mem::take(&mut member.awaits_turn);
        member.supply = supply;
        if jobs > 0 {
            (member.turn, member.last_jobs) = (turn, LastJobs::default());
        }
        match self.access {
            Access::Destinations => return,
            Access::Sample { .. } if jobs > 0 => self.access = Access::Open,
            _ if self.has_our_skip && jobs == 0 => self.access = Access::Skipped { is_overdue: false },
            _ => {}
        }
        let Some(pages) = &mut self.pages else { return };
        pages.jobs = pages.jobs.saturating_add(jobs);
        let may_have_new_tenants = pages.jobs >= PAGE_SIZE || was_new && jobs > 0 && !pages.is_whole;
        // A tenant's lane holds only due jobs, so an empty one has ceased to exist.
        if supply == Supply::Empty {
            self.members.remove(index);
        }
        if may_have_new_tenants {
            self.expect_new_tenants();
        }
    }

    /// Ends the wait for the page's remaining tenants. Another consumer may have emptied their lanes, and each could
    /// cost us a dequeue.
    pub(super) fn distrust_page(&mut self) {
        for member in &mut self.members {
            member.awaits_turn = false;
        }
    }

    pub(super) fn record_job(&mut self, lane: &str, is_blocked: bool) {
        self.last_jobs.add(is_blocked);
        if let Some(member) = self.members.iter_mut().find(|member| member.name == lane) {
            member.last_jobs.add(is_blocked);
        }
    }
}
