//! Tests that leases work if processes are killed or frozen.

use std::cell::Cell;
use std::collections::{BTreeSet, VecDeque};
use std::fs::{self, File};
use std::io::{Read, Write};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use inbox::sqlite::SqliteInbox;
use inbox::{BoxError, Inbox, Lease, MessageId, Outcome, Transactions, Upkeep};
use inbox_system_tests::program::Store;
use rustix::process::{Pid, Signal, kill_process};
use tokio::time::sleep;

/// The environment variable with a worker's arguments: the path of the log, and the URL of the store.
const WORKER: &str = "INBOX_TEST_LEASES_WORKER";

/// Twenty workers process messages. Every 100 ms, a random one is killed or frozen. Each message must be finished
/// exactly once, under its last lease.
///
/// `INBOX_TEST_SECONDS` sets how long messages are published for each store.
#[tokio::test]
async fn each_message_is_finished_once_under_its_last_lease() {
    for store in Store::one_of_each() {
        run(&store.url(), None).await;
    }
}

/// Runs a worker in the processes that the other test starts. Otherwise, does nothing.
#[tokio::test]
async fn worker() {
    if let Ok(arguments) = std::env::var(WORKER) {
        std::thread::spawn(|| {
            // Standard input closes when the test ends.
            let _ = std::io::stdin().read(&mut [0]);
            std::process::exit(1);
        });
        let (log, url) = arguments.split_once(' ').unwrap();
        run(url, Some(Log(log.into()))).await;
    }
}

/// Runs the test or a worker.
async fn run(url: &str, worker: Option<Log>) {
    match url.split_once(':').unwrap() {
        ("sqlite", path) => run_on(SqliteInbox::open(path).await.unwrap(), url, worker).await,
        #[cfg(feature = "mysql")]
        ("mysql", _) => {
            let pool = inbox::mysql::sqlx::MySqlPool::connect(url).await.unwrap();
            run_on(inbox::mysql::MySqlInbox::new(pool), url, worker).await;
        }
        #[cfg(feature = "postgres")]
        ("postgres", _) => {
            let pool = inbox::postgres::sqlx::PgPool::connect(url).await.unwrap();
            run_on(inbox::postgres::PostgresInbox::new(pool), url, worker).await;
        }
        #[cfg(feature = "redis")]
        ("redis", _) => run_on(inbox::redis::RedisInbox::connect(url).await.unwrap(), url, worker).await,
        _ => panic!("{url}"),
    }
}

async fn run_on<S: Transactions + Upkeep>(store: S, url: &str, worker: Option<Log>) {
    let inbox = Inbox::new(store, "leases").unwrap();
    // The effects are records of another group, because every store can write records.
    let effects = inbox.for_group("effects").unwrap();
    match worker {
        Some(log) => work(&inbox, &effects, &log).await,
        None => kill_and_freeze_workers(&inbox, &effects, url).await,
    }
}

/// Returns the id of the effect of processing a message under the lease with this token.
fn effect(message: u64, token: i64) -> MessageId {
    MessageId::from_parts([message.to_string(), token.to_string()]).unwrap()
}

async fn work<S: Transactions>(inbox: &Inbox<S>, effects: &Inbox<S>, log: &Log) {
    loop {
        let open = log.open();
        if open.is_empty() {
            sleep(Duration::from_millis(20)).await;
            continue;
        }
        let message = open[random(open.len())];
        let token = Cell::new(None);
        let work = async |lease: Lease| {
            log.write("started", message, lease.token);
            sleep(Duration::from_millis(random(900) as u64)).await;
            token.set(Some(lease.token));
            Ok::<_, BoxError>(lease.token)
        };
        let finish = async |tx: &mut S::Tx, &token: &i64| effects.try_claim(tx, effect(message, token)).await.map(drop);
        let id = MessageId::new(message.to_string()).unwrap();
        match inbox.process_leased(id, Duration::from_millis(300), work, finish).await {
            Ok(Outcome::Processed(()) | Outcome::Duplicate(_)) => log.write("done", message, 0),
            Ok(Outcome::InFlight(_)) => match token.get() {
                Some(token) => log.write("rejected", message, token),
                None => sleep(Duration::from_millis(20)).await,
            },
            Err(error) if error.is_retryable() => log.write("failed", message, 0),
            Err(error) => panic!("{error:#}"),
        }
    }
}

async fn kill_and_freeze_workers<S: Transactions + Upkeep>(inbox: &Inbox<S>, effects: &Inbox<S>, url: &str) {
    inbox.setup().await.unwrap();
    let folder = tempfile::tempdir().unwrap();
    let log = Log(folder.path().join("log"));
    File::create(&log.0).unwrap();
    let start = || {
        let mut worker = Command::new(std::env::current_exe().unwrap());
        worker
            .args(["--exact", "leases::worker"])
            .env(WORKER, format!("{} {url}", log.0.display()));
        Worker(worker.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap())
    };
    let mut workers: Vec<Worker> = (0..20).map(|_| start()).collect();
    let seconds = std::env::var("INBOX_TEST_SECONDS").map_or(2, |seconds| seconds.parse().unwrap());
    let end = Instant::now() + Duration::from_secs(seconds);
    let (mut published, mut kills, mut freezes, mut frozen) = (0, 0, 0, VecDeque::new());
    let mut every_100_ms = tokio::time::interval(Duration::from_millis(100));
    loop {
        every_100_ms.tick().await;
        let open = log.open().len();
        if Instant::now() < end {
            for _ in open..30 {
                published += 1;
                log.write("published", published, 0);
            }
        } else if open == 0 {
            break;
        }
        let chosen = random(workers.len());
        if random(2) == 0 {
            workers[chosen] = start();
            kills += 1;
        } else {
            workers[chosen].signal(Signal::STOP);
            frozen.push_back(chosen);
            freezes += 1;
        }
        // After five more freezes, the leases of this process have ended.
        if frozen.len() > 5 {
            workers[frozen.pop_front().unwrap()].signal(Signal::CONT);
        }
    }
    for worker in &mut workers {
        assert_eq!(worker.0.try_wait().unwrap(), None, "a worker has failed");
    }

    let (runs, rejected, failed) = (
        log.read("started"),
        log.read("rejected").len(),
        log.read("failed").len(),
    );
    for message in 1..=published {
        let leases: Vec<i64> = runs
            .range((message, 0)..(message + 1, 0))
            .map(|(_, token)| *token)
            .collect();
        let mut finished = Vec::new();
        for &token in &leases {
            if effects.find(effect(message, token)).await.unwrap().is_some() {
                finished.push(token);
            }
        }
        assert_eq!(
            finished,
            leases[leases.len() - 1..],
            "message {message} with the leases {leases:?}"
        );
    }
    println!(
        "{url}: {published} messages finished once in {} runs; {kills} kills, {freezes} freezes, \
         {rejected} late finishes rejected, {failed} errors",
        runs.len()
    );
}

/// A process that is killed when this is dropped.
struct Worker(Child);

impl Worker {
    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.0), signal).unwrap();
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Events of all processes, one per line.
struct Log(PathBuf);

impl Log {
    fn write(&self, event: &str, message: u64, token: i64) {
        let mut file = File::options().append(true).open(&self.0).unwrap();
        // Write with a single call, so that a killed process writes the whole line or nothing.
        file.write_all(format!("{event} {message} {token}\n").as_bytes())
            .unwrap();
    }

    /// Returns the messages and tokens of an event.
    fn read(&self, event: &str) -> BTreeSet<(u64, i64)> {
        let text = fs::read_to_string(&self.0).unwrap();
        let events = text
            .lines()
            .filter_map(|line| line.strip_prefix(event)?.trim().split_once(' '));
        events
            .map(|(message, token)| (message.parse().unwrap(), token.parse().unwrap()))
            .collect()
    }

    /// Returns the messages that are published but not done.
    fn open(&self) -> Vec<u64> {
        let done = self.read("done");
        self.read("published")
            .difference(&done)
            .map(|(message, _)| *message)
            .collect()
    }
}

fn random(below: usize) -> usize {
    usize::try_from(inbox::uuid::Uuid::new_v4().as_u64_pair().1 % below as u64).unwrap()
}
