//! The simulated service: slow videos under a cap, mails under a limit, reports that always fail, and fast messages.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use inbox_consumer::{Consumer, LiveStatus, Route, Routes};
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

/// What stays the same in a history.
#[derive(Debug, Clone, Copy)]
pub(super) struct Setting {
    pub(super) is_leased: bool,
    attempts_of_mails: u32,
    attempts_of_others: u32,
}

impl Setting {
    pub(super) fn draw() -> Self {
        Self {
            is_leased: fastrand::bool(),
            attempts_of_mails: pick(&[1, 1, 3]),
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
}

/// What has really happened to a message.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct Fate {
    pub(super) steps: u32,
    pub(super) failures: u32,
    /// How often a process died while any process had its lease.
    pub(super) crashes: u32,
    /// Whether the last of these was the simulator's work, and not that of a message.
    pub(super) was_killed_from_outside: bool,
    /// The lease that it had then.
    token: i64,
    pub(super) has_met_a_full_disk: bool,
}

#[derive(Default)]
pub(super) struct Truth {
    pub(super) fates: BTreeMap<String, Fate>,
    pub(super) crashes: Vec<Instant>,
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
    crash: CancellationToken,
}

impl Service {
    pub(super) fn start(self: &Arc<Self>, policy: Policy) -> Process {
        let [stop, kill, crash] = [(); 3].map(|()| CancellationToken::new());
        let (service, link) = (Arc::clone(self), Link::new(&self.database));
        let consumer = Consumer::from_store(link.connect().remove(0))
            .attempts(self.setting.attempts_of_others)
            .concurrency(WORKERS)
            .dead_letters_release_keys()
            .batch(pick(&[1, 4]))
            .until(stop.clone().cancelled_owned());
        let status = consumer.status();
        let running = consumer.run_parallel(self.routes(policy, crash.clone()));
        let killed = kill.clone().cancelled_owned();
        let task = tokio::spawn(async move {
            let is_from_outside = tokio::select! {
                biased;
                () = killed => true,
                () = crash.cancelled() => false,
                ended = running => return assert!(ended.is_ok(), "{ended:?}"),
            };
            link.cut();
            service.note_crash(is_from_outside).await;
        });
        Process {
            stop,
            kill,
            status,
            task,
        }
    }

    fn routes(self: &Arc<Self>, policy: Policy, crash: CancellationToken) -> Routes<Tx, Application> {
        let videos = Route::subject("video").concurrency(policy.videos_at_once);
        let mut mails = Route::subject("mail").attempts(self.setting.attempts_of_mails);
        if let Some(most) = policy.mails_at_once {
            mails = mails.concurrency(most);
        }
        if let Some(runs) = policy.mails_per_second {
            mails = mails.rate_limit(runs, SECOND);
        }
        let service = Arc::clone(self);
        let routes = Routes::new(Application { service, crash })
            .on_prepared(videos, step, write)
            .on_prepared(mails, step, write)
            .on_prepared(Route::subject("report").attempts(ATTEMPTS_OF_REPORTS), step, write)
            .on(Route::subject("query").attempts(ATTEMPTS_OF_REPORTS), write)
            .on("fast", write);
        if self.setting.is_leased {
            routes.leased(LEASE)
        } else {
            routes
        }
    }

    async fn note_crash(&self, is_from_outside: bool) {
        let running = self.database.shards[0]
            .list_pending(PendingState::Running, None, 9_999)
            .await;
        let mut truth = self.truth.lock();
        truth.crashes.push(Instant::now());
        for pending in running.unwrap() {
            let fate = truth.fates.entry(pending.message.original_id).or_default();
            if fate.token != pending.message.token {
                fate.token = pending.message.token;
                fate.crashes += 1;
                fate.was_killed_from_outside = false;
            }
            fate.was_killed_from_outside |= is_from_outside;
        }
    }
}

async fn step(message: Message, application: &Application) -> Result<(), BoxError> {
    let id = &message.original_id;
    {
        let mut truth = application.service.truth.lock();
        let fate = truth.fates.entry(id.clone()).or_default();
        fate.steps += 1;
        if id.contains("flaky") && message.attempt == 1 {
            fate.failures += 1;
            return Err("simulation: the first attempt fails".into());
        }
    }
    if id.contains("killer") {
        sleep(millis(3_000)).await;
        application.crash.cancel();
        std::future::pending::<()>().await;
    }
    sleep(if message.subject == "video" {
        8 * SECOND + millis(15_000)
    } else {
        millis(30)
    })
    .await;
    Ok(())
}

async fn write(tx: &mut Tx, (): (), application: &Application, message: &Message) -> Result<(), BoxError> {
    let id = &message.original_id;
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
