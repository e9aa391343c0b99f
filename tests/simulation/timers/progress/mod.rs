//! The laws of progress, which are checked while a fault lasts.

mod reports;
mod service;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use inbox_core::{Inbox, NewMessage, PendingState, Priority, Transactions};
use inbox_test_support::{Fields, events, has_code};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tracing::Level;

use self::service::{Fate, LEASE, Policy, Process, Service, Setting, WORKERS};
use crate::SECOND;
use crate::database::{Database, Effect, Shard, millis, pick};
use crate::history::Verdict;

/// A fast message runs within this time, whatever the other routes do. The shortest video takes twice as long.
const PASS: Duration = Duration::from_secs(4);

/// The videos need minutes.
const TIME_TO_END: Duration = Duration::from_secs(30 * 60);

/// So many further steps begin in a process during the minute of a full disk. A crash loses their results too.
const STEPS_ON_A_FULL_DISK: usize = 8 + 60 / 5;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Hazard {
    Kill,
    /// Kills every process during a flood of mails, and again after their messages have been taken over.
    TwoKills,
    Killer,
    Deployment,
    Pause,
    FullDisk,
}

struct World {
    service: Arc<Service>,
    policy: Policy,
    processes: Vec<Process>,
    ids: Vec<String>,
    /// The beginnings of the warnings that have to explain a wait.
    waits: BTreeSet<&'static str>,
    verdict: Verdict,
}

pub(crate) async fn run() -> Verdict {
    use Hazard::{Deployment, FullDisk, Kill, Killer, Pause, TwoKills};

    let hazards = [(); 2].map(|()| pick(&[Kill, Kill, TwoKills, Killer, Deployment, Pause, FullDisk]));
    let mut world = World::new();
    let history = async {
        for _ in 0..3 {
            world.round(pick(&hazards)).await;
        }
        world.finish().await;
    };
    let mut warnings = Box::pin(events(Level::WARN, "", history)).await;
    world.check_waits(&warnings);
    if hazards.iter().all(|hazard| matches!(hazard, Deployment | Pause)) {
        let pauses = ["code=group_paused", "code=timers_paused"];
        warnings.retain(|warning| {
            !has_code(warning, "code=message_failed") && !pauses.iter().any(|code| has_code(warning, code))
        });
        world
            .verdict
            .demand("no alarm", warnings.is_empty(), || format!("{warnings:?}"));
    }
    let warnings = Box::pin(events(Level::WARN, "", world.check_reports())).await;
    world.check_waits(&warnings);
    world.verdict.trace.append(&mut world.service.truth.lock().timeline);
    world.verdict
}

impl World {
    fn new() -> Self {
        let service = Arc::new(Service {
            database: Arc::new(Database::new(1, pick(&[0, 2, 8]))),
            setting: Setting::draw(),
            truth: Mutex::default(),
        });
        let policy = Policy::draw();
        let mut world = Self {
            processes: (0..pick(&[1, 1, 2])).map(|_| service.start(policy)).collect(),
            service,
            policy,
            ids: Vec::new(),
            waits: BTreeSet::new(),
            verdict: Verdict::default(),
        };
        world.note(&format!(
            "{} processes, {:?}, {policy:?}",
            world.processes.len(),
            world.service.setting
        ));
        world
    }

    /// Demands a warning for each wait since the last call.
    fn check_waits(&mut self, warnings: &[Fields]) {
        for wait in std::mem::take(&mut self.waits) {
            let is_named = warnings.iter().any(|warning| has_code(warning, wait));
            self.verdict.demand("a name for a wait", is_named, || wait.into());
        }
    }

    /// Brings new work, lets a hazard strike it, and then watches until after the leases of that time have expired.
    async fn round(&mut self, hazard: Hazard) {
        self.enqueue(pick(&["video", "video flaky"]), fastrand::usize(..5))
            .await;
        self.enqueue("mail", pick(&[0, 10, 50])).await;
        self.wait(millis(pick(&[300, 3_000]))).await;
        self.note(&format!("{hazard:?}"));
        self.strike(hazard).await;
        for _ in 0..pick(&[1, 13, 13]) {
            self.check_pass().await;
        }
    }

    async fn strike(&mut self, hazard: Hazard) {
        match hazard {
            Hazard::Kill => self.processes[fastrand::usize(..self.processes.len())].kill.cancel(),
            Hazard::TwoKills => self.kill_twice().await,
            Hazard::Killer if self.ids.iter().any(|id| id.contains("killer")) => {}
            Hazard::Killer => self.enqueue(pick(&["video killer", "video flaky killer"]), 1).await,
            Hazard::Deployment => {
                self.policy = Policy::draw();
                self.note(&format!("{:?}", self.policy));
                for _ in 0..self.processes.len() {
                    self.processes.push(self.service.start(self.policy));
                    let old = self.processes.remove(0);
                    old.stop.cancel();
                    old.task.await.unwrap();
                }
            }
            Hazard::Pause => {
                self.inbox().pause().await.unwrap();
                self.wait(millis(40_000)).await;
                self.inbox().resume().await.unwrap();
                self.wait(PASS).await;
            }
            Hazard::FullDisk => {
                self.service.truth.lock().is_disk_full = true;
                self.enqueue("fast", 2).await;
                if self.service.truth.lock().crashes.is_empty() {
                    self.waits.insert("code=store_full*");
                }
                self.wait(60 * SECOND).await;
                self.service.truth.lock().is_disk_full = false;
                self.wait(60 * SECOND).await;
            }
        }
        self.wait(SECOND).await;
    }

    async fn kill_twice(&mut self) {
        if self.policy.limits_mails() {
            self.enqueue("mail", pick(&[60, 250])).await;
        }
        // A leased step is taken over a third of a lease later.
        for delay in [millis(2_000), LEASE + millis(pick(&[2_000, 12_000]))] {
            self.wait(delay).await;
            self.processes.iter().for_each(|process| process.kill.cancel());
        }
        self.wait(SECOND).await;
        for _ in 0..13 {
            self.check_pass().await;
        }
    }

    /// Neighbours pass, unless a crash strikes them, or a message that a crash has interrupted runs alone.
    async fn check_pass(&mut self) {
        let (began, had_suspect) = (Instant::now(), self.has_suspect().await);
        self.enqueue("fast", 1).await;
        self.wait(PASS).await;
        let id = self.ids.last().unwrap().clone();
        let has_passed = self.effects_of(&id) == 1;
        let last_crash = self.service.truth.lock().crashes.last().copied();
        let kind = match last_crash {
            Some(time) if began <= time => return self.check_wait(&id, began).await,
            Some(_) if had_suspect && !has_passed => {
                self.waits.insert("code=message_isolated");
                return self.check_wait(&id, began).await;
            }
            Some(_) => "a pass after a kill",
            None => "a pass",
        };
        let now = self.service.database.now();
        self.verdict.demand(kind, has_passed, || format!("{id} waits at {now}"));
    }

    /// After the last crash, a neighbour waits for at most one lease, plus the reruns of messages that had started. A
    /// rerun in isolation first waits for the videos that are running when that lease expires.
    async fn check_wait(&mut self, id: &str, began: Instant) {
        while self.effects_of(id) == 0 && self.verdict.violations.is_empty() {
            let is_in_time = {
                let truth = self.service.truth.lock();
                let since = truth.crashes.last().map_or(began, |crash| began.max(*crash));
                let reruns = truth
                    .reruns
                    .iter()
                    .map(|run| run.end - run.start.max(since).min(run.end));
                let expiry = since + LEASE;
                let running = truth.runs.iter().filter(|run| run.start <= expiry + SECOND);
                let idle = running.map(|run| run.end).fold(expiry, Instant::max);
                Instant::now() <= idle + PASS + reruns.sum::<Duration>()
            };
            let now = self.service.database.now();
            self.verdict.demand("a short wait after crashes", is_in_time, || {
                format!("{id} waits at {now}")
            });
            self.wait(SECOND).await;
        }
    }

    /// Only a message that a crash has interrupted may run alone. Without a lease, that takes a second crash.
    async fn has_suspect(&self) -> bool {
        let unfinished = self.service.unfinished().await;
        let is_interrupted = |id: &str| self.fate(id).interruptions > 0;
        (self.service.setting.is_leased || self.service.truth.lock().crashes.len() > 1)
            && unfinished.iter().any(|message| is_interrupted(&message.original_id))
    }

    async fn finish(&mut self) {
        let deadline = Instant::now() + TIME_TO_END;
        while Instant::now() < deadline {
            let counts = self.inbox().count_pending().await.unwrap();
            if counts.waiting + counts.running == 0 {
                break;
            }
            self.wait(5 * SECOND).await;
        }
        let dead = self.service.messages(PendingState::Dead).await;
        let (setting, mut with_one_attempt) = (self.service.setting, 0);
        let mut without_space = 0;
        for id in self.ids.clone() {
            let (fate, attempts) = (self.fate(&id), setting.attempts(&id));
            let details = || format!("{id} has {fate:?}");
            let is_dead = dead.iter().any(|message| message.original_id == id);
            let failed_ends = self.effects_of(&format!("gave up {id}")) + usize::from(is_dead);
            self.verdict
                .demand("an end", self.effects_of(&id) + failed_ends == 1, details);
            let has_failed = failed_ends > 0;
            let is_single = setting.is_leased && attempts == 1;
            if is_single {
                self.verdict.demand("a single begin", fate.steps <= 1, details);
                with_one_attempt += usize::from(has_failed);
                without_space += usize::from(has_failed && fate.has_met_a_full_disk);
            }
            if id.contains("killer") {
                let has_ended_soon = is_dead && fate.interruptions <= attempts + 3;
                self.verdict.demand("a dead killer", has_ended_soon, details);
            } else if has_failed {
                self.verdict
                    .demand("a start before a failure", fate.has_started(), details);
                // A leased step with more than two attempts left may have started without a record.
                let due = if setting.is_leased { attempts.min(2) } else { attempts };
                let has_paid = fate.interruptions + fate.failures >= due;
                self.verdict.demand("no attempt for a wait", has_paid, details);
                // The result of a leased step's last attempt waits in memory for space, where any crash loses it.
                let has_lost_its_result = setting.is_leased && fate.has_met_a_full_disk;
                let was_unavoidable = is_single || has_lost_its_result || fate.was_killed_from_outside;
                self.verdict.demand("that neighbours survive", was_unavoidable, details);
            }
        }
        let crashes = self.service.truth.lock().crashes.len();
        let most = WORKERS * crashes + without_space.min(STEPS_ON_A_FULL_DISK * crashes);
        let details = || format!("{with_one_attempt} after {crashes} crashes");
        self.verdict
            .demand("few dead letters", with_one_attempt <= most, details);
    }

    /// Meanwhile, processes that have died are started again.
    async fn wait(&mut self, time: Duration) {
        let end = Instant::now() + time;
        while Instant::now() < end {
            sleep((SECOND / 2).min(end - Instant::now())).await;
            for process in self.processes.iter_mut().filter(|process| process.task.is_finished()) {
                let dead = std::mem::replace(process, self.service.start(self.policy));
                dead.task.await.unwrap();
            }
        }
    }

    async fn enqueue(&mut self, kind: &str, count: usize) {
        let subject = kind.split(' ').next().unwrap();
        let has_keys = subject != "fast" && fastrand::u8(..4) == 0;
        let has_tenants = !has_keys && fastrand::u8(..3) == 0;
        let has_priorities = fastrand::u8(..3) == 0;
        let mut tx = self.inbox().store().begin().await.unwrap();
        for number in 0..count {
            let id = format!("{kind} {}", self.ids.len());
            let mut message = NewMessage::new(&id, "").unwrap().subject(subject);
            if has_keys {
                message = message.ordering_key(format!("{subject} {}", number % 3));
            }
            if has_tenants {
                message = message.fairness_key(pick(&["large", "large", "large", "medium", "small"]));
            }
            if has_priorities {
                message = message.priority(pick(&Priority::ALL));
            }
            self.inbox().enqueue(&mut tx, message).await.unwrap();
            self.ids.push(id);
        }
        self.inbox().store().commit(tx).await.unwrap();
    }

    fn inbox(&self) -> &Inbox<Shard> {
        &self.service.database.shards[0]
    }

    fn effects_of(&self, id: &str) -> usize {
        let is_own = |effect: &&Effect| matches!(effect, Effect::Call(other) if other == id);
        self.inbox()
            .store()
            .state(|effects| effects.iter().filter(is_own).count())
    }

    fn fate(&self, id: &str) -> Fate {
        self.service.truth.lock().fates.get(id).copied().unwrap_or_default()
    }

    fn note(&mut self, what: &str) {
        self.verdict
            .trace
            .push(format!("{}: {what}", self.service.database.now()));
    }
}
