//! The simulated service: slow videos under a cap, mails under a limit, reports that always fail, and fast messages.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use inbox_consumer::{Consumer, Failed, LiveStatus, Route, Routes};
use inbox_core::{BoxError, Error, Message, PendingState};
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::SECOND;
use crate::database::{Database, Effect, Link, Tx, millis, pick};

pub(super) const WORKERS: usize = 6;
pub(super) const ATTEMPTS_OF_REPORTS: u32 = 2;
pub(super) const LEASE: Duration = Duration::from_secs(30);

/// No consumer can record a start and begin the job atomically, so a record this close to a crash counts as a start. A
/// few round trips fit into this time.
const START_WINDOW: Duration = Duration::from_millis(80);

/// What stays the same in a history.
#[derive(Debug, Clone, Copy)]
pub(super) struct Setting {
    pub(super) is_leased: bool,
    has_failure_handlers: bool,
    attempts_of_mails: u32,
    attempts_of_others: u32,
}

impl Setting {
    pub(super) fn draw() -> Self {
        Self {
            is_leased: fastrand::bool(),
            has_failure_handlers: fastrand::bool(),
            attempts_of_mails: pick(&[1, 1, 2, 3]),
            attempts_of_others: pick(&[3, 5]),
        }
    }

    /// An id begins with the subject of its message.
    pub(super) fn attempts(self, id: &str) -> u32 {
        if id.starts_with("mail") {
            self.attempts_of_mails
        } else {
            self.attempts_of_others
        }
    }
}

/// What a deployment can change.
#[derive(Debug, Clone, Copy)]
pub(super) struct Policy {
    videos_at_once: usize,
    mails_at_once: Option<usize>,
    mails_per_second: Option<u32>,
}

impl Policy {
    pub(super) fn draw() -> Self {
        Self {
            videos_at_once: pick(&[1, 2, 3]),
            mails_at_once: pick(&[None, None, Some(2)]),
            mails_per_second: pick(&[None, Some(3), Some(50)]),
        }
    }

    pub(super) const fn limits_mails(self) -> bool {
        self.mails_at_once.is_some() || self.mails_per_second.is_some()
    }
}

/// What has really happened to a message.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct Fate {
    pub(super) steps: u32,
    pub(super) failures: u32,
    /// How often its process died after it had started.
    pub(super) interruptions: u32,
    /// Whether the last of these was the simulator's work, and not that of a message.
    pub(super) was_killed_from_outside: bool,
    /// The process and the fencing token of its latest start, until that is interrupted.
    run: Option<(usize, i64)>,
    /// Whether a full disk has kept the result of its latest step from being stored.
    pub(super) has_met_a_full_disk: bool,
}

impl Fate {
    pub(super) const fn has_started(&self) -> bool {
        self.steps + self.failures + self.interruptions > 0
    }
}

#[derive(Default)]
pub(super) struct Truth {
    processes: usize,
    /// When the steps of messages that had been interrupted ran again.
    pub(super) reruns: Vec<Range<Instant>>,
    /// When the other videos ran.
    pub(super) runs: Vec<Range<Instant>>,
    pub(super) fates: BTreeMap<String, Fate>,
    pub(super) crashes: Vec<Instant>,
    /// When processes died and videos ran, to explain a failure.
    pub(super) timeline: Vec<String>,
    pub(super) is_disk_full: bool,
    /// Whether an operator has made room for the huge reports.
    pub(super) is_disk_enlarged: bool,
}

/// What all processes share.
pub(super) struct Service {
    pub(super) database: Arc<Database>,
    pub(super) setting: Setting,
    pub(super) truth: Mutex<Truth>,
}

pub(super) struct Process {
    pub(super) stop: CancellationToken,
    pub(super) kill: CancellationToken,
    pub(super) status: LiveStatus,
    pub(super) task: JoinHandle<()>,
}

struct Application {
    service: Arc<Service>,
    process: usize,
    crash: CancellationToken,
}

impl Application {
    fn note_start(&self, message: &Message) {
        let mut truth = self.service.truth.lock();
        let fate = truth.fates.entry(message.original_id.clone()).or_default();
        fate.run = Some((self.process, message.token));
    }

    async fn kill_process(&self) {
        self.crash.cancel();
        std::future::pending::<()>().await;
    }
}

impl Service {
    pub(super) fn start(self: &Arc<Self>, policy: Policy) -> Process {
        let [stop, kill, crash] = [(); 3].map(|()| CancellationToken::new());
        let (service, link) = (Arc::clone(self), Link::new(&self.database));
        let consumer = Consumer::from_store(link.connect().remove(0))
            .attempts(self.setting.attempts_of_others)
            .concurrency(WORKERS)
            .seed(pick(&[0, 1, 2, 3]))
            .dead_letters_release_keys()
            .batch(pick(&[1, 4]))
            .until(stop.clone().cancelled_owned());
        let status = consumer.status();
        let process = {
            let mut truth = self.truth.lock();
            truth.processes += 1;
            truth.processes
        };
        let running = consumer.run_parallel(self.routes(policy, process, crash.clone()));
        let killed = kill.clone().cancelled_owned();
        let task = tokio::spawn(async move {
            let death = async {
                let is_from_outside = tokio::select! {
                    biased;
                    () = killed => true,
                    () = crash.cancelled() => false,
                };
                let earlier = service.unfinished().await;
                sleep(START_WINDOW).await;
                (is_from_outside, earlier)
            };
            let (is_from_outside, earlier) = tokio::select! {
                biased;
                death = death => death,
                ended = running => return assert!(ended.is_ok(), "{ended:?}"),
            };
            link.cut();
            service.note_crash(process, is_from_outside, &earlier).await;
        });
        Process {
            stop,
            kill,
            status,
            task,
        }
    }

    fn routes(self: &Arc<Self>, policy: Policy, process: usize, crash: CancellationToken) -> Routes<Tx, Application> {
        let videos = Route::subject("video").concurrency(policy.videos_at_once);
        let mut mails = Route::subject("mail").attempts(self.setting.attempts_of_mails);
        if let Some(most) = policy.mails_at_once {
            mails = mails.concurrency(most);
        }
        if let Some(runs) = policy.mails_per_second {
            mails = mails.rate_limit(runs, SECOND);
        }
        let service = Arc::clone(self);
        let mut routes = Routes::new(Application {
            service,
            process,
            crash,
        });
        for route in [videos, mails] {
            routes = if self.setting.has_failure_handlers {
                routes.on_prepared(route, step, write).or_else(give_up)
            } else {
                routes.on_prepared(route, step, write)
            };
        }
        let routes = routes
            .on_prepared(Route::subject("report").attempts(ATTEMPTS_OF_REPORTS), step, write)
            .on(Route::subject("query").attempts(ATTEMPTS_OF_REPORTS), write)
            .on("fast", write);
        if self.setting.is_leased {
            routes.leased(LEASE)
        } else {
            routes
        }
    }

    pub(super) async fn messages(&self, state: PendingState) -> Vec<Message> {
        let all = self.database.shards[0].list_pending(state, None, 9_999).await;
        all.unwrap().into_iter().map(|pending| pending.message).collect()
    }

    pub(super) async fn unfinished(&self) -> Vec<Message> {
        let mut messages = self.messages(PendingState::Running).await;
        messages.extend(self.messages(PendingState::Waiting).await);
        messages
    }

    /// `earlier` has the unfinished messages as of [`START_WINDOW`] ago.
    async fn note_crash(&self, process: usize, is_from_outside: bool, earlier: &[Message]) {
        let running = self.messages(PendingState::Running).await;
        let mut truth = self.truth.lock();
        truth.crashes.push(Instant::now());
        let now = self.database.now();
        truth.timeline.push(format!("{now}: process {process} dies"));
        for message in running {
            let before = earlier.iter().find(|before| before.id == message.id);
            let is_starting = message.attempt > before.map_or(0, |before| before.attempt);
            let fate = truth.fates.entry(message.original_id).or_default();
            let is_interrupted = match fate.run {
                Some((holder, token)) if token == message.token => holder == process,
                _ => is_starting,
            };
            if is_interrupted {
                (fate.run, fate.was_killed_from_outside) = (None, is_from_outside);
                fate.interruptions += 1;
            }
        }
    }
}

async fn step(message: Message, application: &Application) -> Result<(), BoxError> {
    let id = &message.original_id;
    let duration = match message.subject.as_str() {
        _ if id.contains("killer") => millis(3_000),
        "video" => 8 * SECOND + millis(15_000),
        _ => millis(30),
    };
    application.note_start(&message);
    {
        let mut truth = application.service.truth.lock();
        let fate = truth.fates.entry(id.clone()).or_default();
        fate.steps += 1;
        fate.has_met_a_full_disk = false;
        if id.contains("flaky") && message.attempt == 1 {
            fate.failures += 1;
            return Err("simulation: the first attempt fails".into());
        }
        let run = Instant::now()..Instant::now() + duration;
        if fate.interruptions > 0 {
            truth.reruns.push(run);
        } else if message.subject == "video" {
            truth.runs.push(run);
        }
        if message.subject == "video" {
            let (now, attempt) = (application.service.database.now(), message.attempt);
            let entry = format!("{now}: attempt {attempt} of {id} runs for {duration:?}");
            truth.timeline.push(entry);
        }
    }
    sleep(duration).await;
    if id.contains("killer") {
        application.kill_process().await;
    }
    Ok(())
}

/// The failure handler. A killer kills it too, as a payload that is too large to decode would.
async fn give_up(tx: &mut Tx, failed: Failed<Message>, application: &Application) -> Result<(), BoxError> {
    let id = &failed.payload.original_id;
    application.note_start(&failed.payload);
    if id.contains("killer") {
        application.kill_process().await;
    }
    let effect = Effect::Call(format!("gave up {id}"));
    tx.apply(|effects| effects.push(effect));
    Ok(())
}

async fn write(tx: &mut Tx, (): (), application: &Application, message: &Message) -> Result<(), BoxError> {
    let id = &message.original_id;
    application.note_start(message);
    if id.contains("cutting") {
        application.service.database.cut_own_connection();
    }
    if id.contains("transient") {
        return Err(Error::transient(io::Error::from(io::ErrorKind::OutOfMemory)).into());
    }
    let mut truth = application.service.truth.lock();
    if truth.is_disk_full {
        truth.fates.entry(id.clone()).or_default().has_met_a_full_disk = true;
    }
    if (id.contains("huge") && !truth.is_disk_enlarged) || truth.is_disk_full {
        return Err(Error::transient(io::Error::from(io::ErrorKind::StorageFull)).into());
    }
    let effect = Effect::Call(id.clone());
    tx.apply(|effects| effects.push(effect));
    Ok(())
}
