//! The laws of progress, which are checked while a fault lasts.

mod reports;
mod service;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use inbox_core::{Inbox, Message, NewMessage, PendingState, Transactions};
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

/// The videos need minutes, and the backlog of a removed cap is due after ten.
const TIME_TO_END: Duration = Duration::from_secs(30 * 60);

/// So many further steps begin in a process during the minute of a full disk. A crash loses their results too.
const STEPS_ON_A_FULL_DISK: usize = 8 + 60 / 5;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Hazard {
    Kill,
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
    use Hazard::{Deployment, FullDisk, Kill, Killer, Pause};

    let hazards = [(); 2].map(|()| pick(&[Kill, Kill, Killer, Deployment, Pause, FullDisk]));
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
        self.check_last_attempts().await;
        self.note(&format!("{hazard:?}"));
        self.strike(hazard).await;
        for _ in 0..pick(&[1, 13, 13]) {
            self.check_pass().await;
        }
    }

    async fn strike(&mut self, hazard: Hazard) {
        match hazard {
            Hazard::Kill => self.processes[fastrand::usize(..self.processes.len())].kill.cancel(),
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

    /// Neighbours pass, unless a message has been in several crashes.
    async fn check_pass(&mut self) {
        let (began, had_suspect) = (Instant::now(), self.has_suspect().await);
        self.enqueue("fast", 1).await;
        self.wait(PASS).await;
        let id = self.ids.last().unwrap().clone();
        let has_passed = self.effects_of(&id) == 1;
        let last_crash = self.service.truth.lock().crashes.last().copied();
        let kind = match last_crash {
            Some(time) if began <= time => return,
            Some(_) if had_suspect && !has_passed => {
                self.waits.insert("code=message_isolated");
                return;
            }
            Some(_) => "a pass after a kill",
            None => "a pass",
        };
        let now = self.service.database.now();
        self.verdict.demand(kind, has_passed, || format!("{id} waits at {now}"));
    }

    /// The last chance of a message that was in a crash is also alone, so that no other can take it away.
    async fn has_suspect(&self) -> bool {
        let setting = self.service.setting;
        self.messages(PendingState::Running).await.iter().any(|message| {
            let Fate { crashes, failures, .. } = self.fate(&message.original_id);
            let is_last = setting.is_leased && crashes + failures + 1 == setting.attempts(&message.original_id);
            crashes > 1 || (crashes == 1 && is_last)
        })
    }

    /// A message that a crash would make a dead letter does not wait in a process.
    async fn check_last_attempts(&mut self) {
        let setting = self.service.setting;
        let before = self.messages(PendingState::Running).await;
        self.wait(SECOND / 3).await;
        let last_crash = self.service.truth.lock().crashes.last().copied();
        if !setting.is_leased || last_crash.is_some_and(|time| time.elapsed() < 4 * LEASE) {
            return;
        }
        for message in self.messages(PendingState::Running).await {
            let id = &message.original_id;
            let is_held = before.iter().any(|earlier| earlier.lease() == message.lease());
            if is_held && setting.attempts(id) == 1 {
                let has_begun = self.fate(id).steps > 0;
                self.verdict.demand("a wait in the store", has_begun, || id.clone());
            }
        }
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
        let dead = self.messages(PendingState::Dead).await;
        let (setting, mut with_one_attempt) = (self.service.setting, 0);
        let mut without_space = 0;
        for id in self.ids.clone() {
            let (fate, attempts) = (self.fate(&id), setting.attempts(&id));
            let details = || format!("{id} has {fate:?}");
            let is_dead = dead.iter().any(|message| message.original_id == id);
            let ends = self.effects_of(&id) + usize::from(is_dead);
            self.verdict.demand("an end", ends == 1, details);
            let is_single = setting.is_leased && attempts == 1;
            if is_single {
                self.verdict.demand("a single begin", fate.steps <= 1, details);
                with_one_attempt += usize::from(is_dead);
                without_space += usize::from(is_dead && fate.has_met_a_full_disk);
            }
            if is_dead && !id.contains("killer") {
                let has_paid = fate.crashes + fate.failures >= attempts && (setting.is_leased || fate.crashes > 1);
                self.verdict.demand("no attempt for a wait", has_paid, details);
                let was_unavoidable = is_single || fate.was_killed_from_outside;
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
        let mut tx = self.inbox().store().begin().await.unwrap();
        for number in 0..count {
            let id = format!("{kind} {}", self.ids.len());
            let mut message = NewMessage::new(&id, "").unwrap().subject(subject);
            if has_keys {
                message = message.ordering_key(format!("{subject} {}", number % 3));
            }
            self.inbox().enqueue(&mut tx, message).await.unwrap();
            self.ids.push(id);
        }
        self.inbox().store().commit(tx).await.unwrap();
    }

    fn inbox(&self) -> &Inbox<Shard> {
        &self.service.database.shards[0]
    }

    async fn messages(&self, state: PendingState) -> Vec<Message> {
        let all = self.inbox().list_pending(state, None, 9_999).await.unwrap();
        all.into_iter().map(|pending| pending.message).collect()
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
