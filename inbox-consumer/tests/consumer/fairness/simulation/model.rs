//! [`Model`]: where each job is, and which invariants that breaks. The parent module states the invariants.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;
use std::time::Duration;

use inbox_core::{AfterUpdate, MessageId, NewMessage, Priority, Update};
use tokio::time::Instant;

use super::history::{JobSpec, Limit, RATE_PERIOD, RouteSpec, SLOWEST, Settings, Version};

/// The default lease, and a second for the renewal that may have been in flight.
const LEASE: Duration = Duration::from_secs(31);
pub(super) const BACKOFF: Duration = Duration::from_secs(1);

/// Covers a listing of the lanes (250 ms), a poll (500 ms), a wait in memory for a permit (1 s), and the dequeues that
/// move a flood out of the way.
const DISCOVERY: Duration = Duration::from_secs(3);

/// A job's worker and permit count as occupied for this long after its end, which covers the commit and the next dequeue.
const TURNAROUND: Duration = Duration::from_millis(100);

const MAX_LAUNCHES: usize = 20;
const MAX_MOVES: usize = 4;
const MAX_RETURNS: usize = 8;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Invariant {
    Wait,
    Launches,
    Share,
    Idle,
    Moves,
    Limits,
    End,
}

/// The numbers are indexes of processes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Place {
    Store,
    Leased(usize),
    Running(usize),
    /// The attempt has failed, and the process has yet to tell the store.
    Failed(usize),
    /// The commit may still be missing.
    Finished,
}

struct Job {
    spec: JobSpec,
    /// An index into `Model::tenants`.
    tenant: usize,
    place: Place,
    lane: String,
    /// The latest time at which the next attempt becomes due. Moves do not change it.
    due_at: Instant,
    /// When another process could last have begun to dequeue the job.
    released_at: Instant,
    starts: usize,
    /// Whether a crash has left the job leased.
    is_stranded: bool,
    /// The changes of lane, and the process of each return to the store, since the last start.
    moves: usize,
    returns: Vec<usize>,
}

impl Job {
    fn is_waiting(&self, now: Instant) -> bool {
        matches!(self.place, Place::Store | Place::Leased(_)) && self.due_at <= now
    }

    /// Returns the most time for which one run keeps others from a worker or a permit.
    fn cost(&self) -> Duration {
        let is_mail = self.spec.subject.starts_with("mail");
        self.spec
            .duration
            .max(if is_mail { RATE_PERIOD } else { Duration::ZERO })
    }
}

impl fmt::Display for Job {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (spec, place, lane) = (&self.spec, self.place, &self.lane);
        write!(f, "a {} job of {:?} ", spec.subject, spec.tenant)?;
        write!(
            f,
            "({:?}, {} starts, {place:?}, lane {lane:?})",
            spec.priority, self.starts
        )
    }
}

struct Run {
    job: usize,
    route: usize,
    started_at: Instant,
    ended_at: Option<Instant>,
}

struct Process {
    version: Version,
    routes: Vec<RouteSpec>,
    /// False from the beginning of its shutdown.
    is_active: bool,
    has_crashed: bool,
    starts: usize,
    /// The running jobs, and those that have ended recently.
    runs: Vec<Run>,
    /// When all workers were last occupied, and when each route was last at its limit.
    busy_at: Instant,
    limited_at: Vec<Instant>,
    /// When each tenant was last at its limit.
    tenant_limited_at: BTreeMap<usize, Instant>,
    served: BTreeSet<Turn>,
    unfair_starts: usize,
}

impl Process {
    fn route_of(&self, job: &Job) -> Option<usize> {
        self.routes.iter().position(|route| route.matches(job.spec.subject))
    }

    fn is_unlimited(&self, job: &Job) -> bool {
        self.route_of(job)
            .is_some_and(|route| self.routes[route].limit == Limit::None)
    }

    fn running(&self) -> impl Iterator<Item = &Run> {
        self.runs.iter().filter(|run| run.ended_at.is_none())
    }
}

/// The jobs of one tenant that have one priority.
type Turn = (Priority, usize);

struct Wait {
    since: Instant,
    /// The longest round during this wait.
    round: Duration,
}

pub(super) struct Model {
    workers: usize,
    tenant_limit: usize,
    began_at: Instant,
    jobs: Vec<Job>,
    numbers: HashMap<MessageId, usize>,
    /// The jobs that have not been seen to finish.
    open: BTreeSet<usize>,
    tenants: Vec<String>,
    processes: Vec<Process>,
    waits: BTreeMap<Turn, Wait>,
    /// How many processes in a row have served most tenants, but not this one.
    launches: BTreeMap<Turn, usize>,
    /// The time and the job of each start.
    starts: Vec<(Instant, usize)>,
    /// The first violation of each invariant.
    pub(super) violations: BTreeMap<Invariant, String>,
}

/// The events.
impl Model {
    pub(super) fn new(settings: &Settings) -> Self {
        Self {
            workers: settings.workers,
            tenant_limit: settings.tenant_limit.unwrap_or(usize::MAX),
            began_at: Instant::now(),
            jobs: Vec::new(),
            numbers: HashMap::new(),
            open: BTreeSet::new(),
            tenants: Vec::new(),
            processes: Vec::new(),
            waits: BTreeMap::new(),
            launches: BTreeMap::new(),
            starts: Vec::new(),
            violations: BTreeMap::new(),
        }
    }

    /// Adds a job, and returns the message that the caller must enqueue. Its payload is the job's number.
    pub(super) fn add_job(&mut self, spec: JobSpec) -> NewMessage {
        let (number, now) = (self.jobs.len(), Instant::now());
        let message = NewMessage::new(number.to_string(), number.to_string()).unwrap();
        let mut message = message.subject(spec.subject).priority(spec.priority).delay(spec.delay);
        if !spec.tenant.is_empty() {
            message = message.fairness_key(&spec.tenant);
        }
        if !self.tenants.contains(&spec.tenant) {
            self.tenants.push(spec.tenant.clone());
        }
        self.numbers.insert(message.message.id, number);
        self.open.insert(number);
        self.jobs.push(Job {
            tenant: self.tenants.iter().position(|name| *name == spec.tenant).unwrap(),
            place: Place::Store,
            lane: String::new(),
            due_at: now + spec.delay,
            released_at: now,
            starts: 0,
            is_stranded: false,
            moves: 0,
            returns: Vec::new(),
            spec,
        });
        message
    }

    /// Returns the new process's index.
    pub(super) fn launch(&mut self, version: Version, routes: Vec<RouteSpec>) -> usize {
        let now = Instant::now();
        self.processes.push(Process {
            version,
            is_active: true,
            has_crashed: false,
            starts: 0,
            runs: Vec::new(),
            busy_at: now,
            limited_at: vec![now; routes.len()],
            routes,
            tenant_limited_at: BTreeMap::new(),
            served: BTreeSet::new(),
            unfair_starts: 0,
        });
        self.waits.clear();
        self.processes.len() - 1
    }

    pub(super) fn begin_shutdown(&mut self, process: usize) {
        self.check_launches(process);
        self.processes[process].is_active = false;
        self.waits.clear();
    }

    /// Returns whether no job could be interrupted for the second time. Such a job would run alone, and stop all others.
    pub(super) fn may_crash(&self) -> bool {
        let is_suspect = |job: &Job| job.is_stranded && job.place != Place::Finished;
        !self.jobs.iter().any(is_suspect)
    }

    pub(super) fn crash(&mut self, process: usize) {
        self.begin_shutdown(process);
        self.processes[process].has_crashed = true;
        self.processes[process].runs.clear();
        for job in &mut self.jobs {
            if [Place::Leased(process), Place::Running(process), Place::Failed(process)].contains(&job.place) {
                (job.place, job.due_at, job.is_stranded) = (Place::Store, Instant::now() + LEASE, true);
            }
        }
    }

    pub(super) fn lease(&mut self, process: usize, id: MessageId, lane: String) {
        let Some(&number) = self.numbers.get(&id) else { return };
        let job = &mut self.jobs[number];
        // A crash came between the job's end and its commit.
        if job.place == Place::Finished {
            (job.due_at, job.is_stranded) = (Instant::now(), true);
            self.open.insert(number);
        }
        (job.place, job.lane) = (Place::Leased(process), lane);
    }

    pub(super) fn update(&mut self, process: usize, update: &Update) {
        let (Some(&number), AfterUpdate::Due(delay)) = (self.numbers.get(&update.id), update.then) else {
            return;
        };
        let (job, now) = (&mut self.jobs[number], Instant::now());
        let lane = update.lane.clone().unwrap_or_else(|| job.lane.clone());
        if job.place == Place::Failed(process) {
            job.due_at = now + delay;
        } else {
            job.moves += usize::from(lane != job.lane);
            job.returns.push(process);
        }
        (job.place, job.lane, job.released_at) = (Place::Store, lane, now);
        let returns = job.returns.iter().filter(|other| **other == process).count();
        let had_old_version = self.processes.iter().any(|other| other.version == Version::Old);
        let max_moves = if had_old_version { MAX_MOVES } else { 1 };
        if job.moves > max_moves || returns > MAX_RETURNS {
            let text = format!(
                "{job} has moved {} times, and came back from {:?}",
                job.moves, job.returns
            );
            self.report(Invariant::Moves, || text);
        }
    }

    /// Returns how long the run takes, or `None` if it fails.
    pub(super) fn start(&mut self, process: usize, number: usize) -> Option<Duration> {
        if self.processes[process].has_crashed {
            return Some(Duration::ZERO);
        }
        self.check_share(process, number);
        let (job, host, now) = (&mut self.jobs[number], &mut self.processes[process], Instant::now());
        let turn = (job.spec.priority, job.tenant);
        (job.place, job.starts, job.moves) = (Place::Running(process), job.starts + 1, 0);
        job.returns.clear();
        host.starts += 1;
        host.served.insert(turn);
        host.runs.push(Run {
            job: number,
            route: host.route_of(job).unwrap(),
            started_at: now,
            ended_at: None,
        });
        self.starts.push((now, number));
        self.launches.remove(&turn);
        self.waits.remove(&turn);
        // A store returns expired leases first, whatever their tenant and priority.
        if job.is_stranded {
            self.waits.clear();
        }
        let outcome = (!job.spec.is_flaky || job.starts > 1).then_some(job.spec.duration);
        self.check_limits(process, number);
        outcome
    }

    pub(super) fn end(&mut self, process: usize, number: usize, has_failed: bool) {
        let mut runs = self.processes[process].runs.iter_mut();
        if let Some(run) = runs.find(|run| run.job == number && run.ended_at.is_none()) {
            run.ended_at = Some(Instant::now());
            self.jobs[number].place = if has_failed {
                Place::Failed(process)
            } else {
                Place::Finished
            };
        }
    }

    pub(super) fn starts_of(&self, process: usize) -> usize {
        self.processes[process].starts
    }

    /// Returns the jobs that have finished since the last call.
    pub(super) fn take_finished(&mut self) -> Vec<JobSpec> {
        let mut finished = Vec::new();
        self.open.retain(|number| {
            let job = &self.jobs[*number];
            finished.extend((job.place == Place::Finished).then(|| job.spec.clone()));
            job.place != Place::Finished
        });
        finished
    }
}

/// The checks.
impl Model {
    /// Checks the invariants that depend on time. Must be called several times per second.
    pub(super) fn check(&mut self) {
        self.check_waits();
        for process in 0..self.processes.len() {
            if self.processes[process].is_active {
                self.check_idle(process);
            }
        }
    }

    pub(super) fn report_unfinished(&mut self) {
        let job = self.open_jobs().next().map(ToString::to_string);
        self.report(Invariant::End, || format!("jobs are left, such as {job:?}"));
    }

    fn report(&mut self, invariant: Invariant, text: impl FnOnce() -> String) {
        let time = self.began_at.elapsed();
        (self.violations.entry(invariant)).or_insert_with(|| format!("at {time:?}, {}", text()));
    }

    fn open_jobs(&self) -> impl Iterator<Item = &Job> {
        self.open.iter().map(|number| &self.jobs[*number])
    }

    /// Returns the jobs that a process could have dequeued and started since [`DISCOVERY`] ago, apart from its limits.
    fn overdue_jobs(&self, process: usize) -> impl Iterator<Item = &Job> {
        let (now, host) = (Instant::now(), &self.processes[process]);
        let has_old_version = (self.processes.iter()).any(|other| other.is_active && other.version == Version::Old);
        self.open_jobs().filter(move |job| {
            let is_in_reach = job.place == Place::Store || job.place == Place::Leased(process);
            // The old version may keep resets in its backlog, among the newsletters.
            let is_disputed = || has_old_version && host.version == Version::New && job.spec.subject == "mail.reset";
            is_in_reach && job.due_at.max(job.released_at) + DISCOVERY < now && !is_disputed()
        })
    }

    /// Describes the jobs that have started since a time.
    fn starts_since(&self, since: Instant) -> String {
        let mut counts = BTreeMap::<_, usize>::new();
        for (_, number) in self.starts.iter().filter(|(time, _)| *time >= since) {
            let spec = &self.jobs[*number].spec;
            let tenant = spec.tenant.split(' ').next().unwrap();
            *counts.entry(format!("{} of {tenant}", spec.subject)).or_default() += 1;
        }
        format!("these jobs started meanwhile: {counts:?}")
    }

    fn check_waits(&mut self) {
        let now = Instant::now();
        let active: Vec<&Process> = self.processes.iter().filter(|process| process.is_active).collect();
        let (mut costs, mut running) = (BTreeMap::<Turn, Duration>::new(), BTreeSet::new());
        let mut waiting = BTreeMap::<Turn, &Job>::new();
        for job in self.open.iter().map(|number| &self.jobs[*number]) {
            let turn = (job.spec.priority, job.tenant);
            let cost = costs.entry(turn).or_default();
            *cost = job.cost().max(*cost);
            if matches!(job.place, Place::Running(_)) {
                running.insert(job.tenant);
            } else if !waiting.contains_key(&turn)
                && job.is_waiting(now)
                && active.iter().any(|process| process.route_of(job).is_some())
            {
                waiting.insert(turn, job);
            }
        }
        let highest = waiting.keys().next().map(|(priority, _)| *priority);
        waiting.retain(|(priority, tenant), _| Some(*priority) == highest && !running.contains(tenant));
        self.waits.retain(|turn, _| waiting.contains_key(turn));
        let rivals = costs.iter().filter(|((priority, _), _)| Some(*priority) == highest);
        let round: Duration = rivals.map(|(_, cost)| *cost).sum();
        let mut late = None;
        for (turn, job) in waiting {
            let wait = self.waits.entry(turn).or_insert(Wait { since: now, round });
            wait.round = wait.round.max(round);
            let bound = DISCOVERY + 2 * SLOWEST + 2 * wait.round;
            if now - wait.since > bound {
                late = Some((format!("{job} has waited for more than {bound:?}"), wait.since));
            }
        }
        if let Some((text, since)) = late.filter(|_| !self.violations.contains_key(&Invariant::Wait)) {
            let others = self.starts_since(since);
            self.report(Invariant::Wait, || format!("{text}; {others}"));
        }
    }

    fn check_launches(&mut self, process: usize) {
        let (host, now) = (&self.processes[process], Instant::now());
        let can_run = |job: &&Job| job.is_waiting(now) && host.is_unlimited(job);
        let waiting = self.open_jobs().filter(can_run);
        let waiting: BTreeSet<Turn> = waiting.map(|job| (job.spec.priority, job.tenant)).collect();
        let mut starved = None;
        for turn in waiting.difference(&host.served) {
            let count = |turns: &BTreeSet<Turn>| turns.iter().filter(|other| other.0 == turn.0).count();
            if 2 * count(&host.served) >= count(&waiting) {
                let launches = self.launches.entry(*turn).or_default();
                *launches += 1;
                starved = starved.or((*launches > MAX_LAUNCHES).then_some(turn.1));
            }
        }
        if let Some(tenant) = starved.map(|tenant| self.tenants[tenant].clone()) {
            let text =
                || format!("more than {MAX_LAUNCHES} processes in a row served most tenants, but not {tenant:?}");
            self.report(Invariant::Launches, text);
        }
    }

    fn check_share(&mut self, process: usize, number: usize) {
        let (host, job) = (&self.processes[process], &self.jobs[number]);
        let competes = |other: &Job| {
            other.spec.priority == job.spec.priority && !other.spec.tenant.is_empty() && host.is_unlimited(other)
        };
        let running = host.running().map(|run| &self.jobs[run.job]);
        let held = running
            .filter(|other| other.tenant == job.tenant && competes(other))
            .count();
        let is_slow = job.spec.duration == SLOWEST;
        if held <= self.workers / 2 || !is_slow || !competes(job) || job.is_stranded || !host.is_active {
            return;
        }
        let mut overdue = self.overdue_jobs(process);
        let victim = overdue.find(|other| other.tenant != job.tenant && competes(other));
        let text = victim.map(|victim| {
            format!(
                "{:?} had {held} workers and got more, while {victim} waited",
                job.spec.tenant
            )
        });
        drop(overdue);
        let unfair_starts = &mut self.processes[process].unfair_starts;
        *unfair_starts = if text.is_some() { *unfair_starts + 1 } else { 0 };
        if *unfair_starts > self.workers {
            self.report(Invariant::Share, || text.unwrap());
        }
    }

    fn check_idle(&mut self, process: usize) {
        // The processes of one version share each route's rate limit.
        let version = self.processes[process].version;
        let sharing = self.processes.iter().filter(|other| other.version == version);
        let runs = sharing.flat_map(|other| &other.runs);
        let recent = runs.filter(|run| run.started_at.elapsed() <= RATE_PERIOD);
        let rate_limited: BTreeSet<usize> = recent.map(|run| run.route).collect();
        let (host, now) = (&mut self.processes[process], Instant::now());
        let is_within = |run: &Run, time| run.ended_at.is_none_or(|end| now - end <= time);
        host.runs.retain(|run| is_within(run, 2 * RATE_PERIOD));
        let occupying = || host.runs.iter().filter(|run| is_within(run, TURNAROUND));
        if occupying().count() >= self.workers {
            host.busy_at = now;
        }
        for job in occupying().map(|run| &self.jobs[run.job]) {
            let of_tenant = occupying().filter(|run| self.jobs[run.job].tenant == job.tenant);
            if of_tenant.count() >= self.tenant_limit && !job.spec.tenant.is_empty() {
                host.tenant_limited_at.insert(job.tenant, now);
            }
        }
        for (route, limited_at) in host.limited_at.iter_mut().enumerate() {
            let is_limited = match host.routes[route].limit {
                Limit::None => false,
                Limit::Concurrency(limit) => occupying().filter(|run| run.route == route).count() >= limit,
                Limit::Rate => rate_limited.contains(&route),
            };
            if is_limited {
                *limited_at = now;
            }
        }
        let host = &self.processes[process];
        if now - host.busy_at <= DISCOVERY || self.violations.contains_key(&Invariant::Idle) {
            return;
        }
        let is_long_ago = |time: &Instant| now - *time > DISCOVERY;
        let has_room = |job: &&Job| {
            (host.route_of(job)).is_some_and(|route| is_long_ago(&host.limited_at[route]))
                && host.tenant_limited_at.get(&job.tenant).is_none_or(is_long_ago)
        };
        let job = self.overdue_jobs(process).find(has_room).map(ToString::to_string);
        if let Some(job) = job {
            let (version, others) = (host.version, self.starts_since(now - DISCOVERY));
            let text = || format!("process {process} ({version:?}) had an idle worker beside {job}; {others}");
            self.report(Invariant::Idle, text);
        }
    }

    fn check_limits(&mut self, process: usize, number: usize) {
        let (host, job) = (&self.processes[process], &self.jobs[number]);
        let route = host.route_of(job).unwrap();
        let of_route = host.running().filter(|run| run.route == route).count();
        let exceeds_route = matches!(host.routes[route].limit, Limit::Concurrency(limit) if of_route > limit);
        let of_tenant = host.running().filter(|run| self.jobs[run.job].tenant == job.tenant);
        let exceeds_tenant = of_tenant.count() > self.tenant_limit && !job.spec.tenant.is_empty();
        if exceeds_route || exceeds_tenant || host.running().count() > self.workers {
            let text = format!("{job} started although its process was at a limit");
            self.report(Invariant::Limits, || text);
        }
    }
}
