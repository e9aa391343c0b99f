//! Histories of timers and schedules: three processes, crashes, storms, outages of many periods, purges and restores.
//!
//! Each effect is a record in a group of its own, so that a restore takes it back. A second one gets another number.

use std::time::{Duration, SystemTime};

use inbox_consumer::{Consumer, MemoryBroker, Missed, Schedule};
use inbox_core::{
    BoxError, Cancellation, Checkpoints, Inbox, InboxStore, Key, MemoryInbox, Message, MessageId, Result, Timer, Upkeep,
};
use inbox_simulation::database::{Database, GROUP, Tx, group};
use inbox_simulation::network::Network;
use inbox_simulation::setting::{Random, SECOND, Setting};
use inbox_simulation::truth::{Service, Truth};
use tokio::task::JoinHandle;
use tokio::time::sleep;

/// In seconds.
const PERIOD: u64 = 10;
const STEPS: usize = 20;
const POLICIES: [(&str, Missed); 3] = [
    ("all", Missed::RunAll),
    ("last", Missed::RunLast),
    ("skip", Missed::Skip),
];

struct History {
    random: Random,
    network: Network,
    database: Database,
    processes: Vec<JoinHandle<Result<()>>>,
    /// The first and last run that no consumer could have begun in time, for each outage since the last restore.
    outages: Vec<(u64, u64)>,
}

pub(crate) async fn check(seed: u64) {
    let (random, empty) = (Random::new(seed), MemoryInbox::new());
    // The same seed must meet the same times.
    let now = empty.read_checkpoints(&group(), "").await.unwrap().now;
    empty.advance_clock(Duration::from_secs((number(now) + 1) * PERIOD).saturating_sub(since_1970(now)) + SECOND);
    let mut history = History {
        network: Network::new(random.clone()),
        database: Database::new(&empty, (Service::Blue, 0), Truth::new(Setting::draw(&random))),
        processes: Vec::new(),
        outages: Vec::new(),
        random,
    };
    let first = history.now().await + 1;
    history.start_all();
    sleep(3 * SECOND).await;
    history.disturb().await;
    let last = history.now().await + 10;
    sleep(300 * SECOND).await;
    history.crash_all().await;
    history.judge(first..=last).await;
}

impl History {
    async fn disturb(&mut self) {
        let mut backup = self.database.backup();
        for _ in 0..STEPS {
            match self.random.below(8) {
                0 | 1 => {
                    crash(self.processes.swap_remove(self.random.below(3))).await;
                    self.start_all();
                }
                2 => self.network.storm_for(self.random.millis(30_000)),
                3 => self.outage().await,
                4 => drop(self.operator().purge(SECOND).await.unwrap()),
                5 => backup = self.database.backup(),
                6 if self.random.one_in(2) => {
                    self.database.restore(&backup, self.random.one_in(2));
                    self.outages.clear();
                }
                _ => {}
            }
            sleep(self.random.millis(15_000)).await;
        }
    }

    async fn outage(&mut self) {
        self.crash_all().await;
        let first = self.now().await + 1;
        sleep(30 * SECOND + self.random.millis(100_000)).await;
        self.outages.push((first, self.now().await));
        self.start_all();
    }

    async fn judge(&self, runs: std::ops::RangeInclusive<u64>) {
        for run in runs.clone() {
            let count = async |kind| self.count(kind, run).await;
            let [all, last, skip] = [count("all").await, count("last").await, count("skip").await];
            let [fired, cancelled, moved] = [count("fired").await, count("cancelled").await, count("moved").await];
            let found = format!(
                "run {}: {all} {last} {skip}, timer {fired} {cancelled} {moved}",
                run - runs.start()
            );
            let is_missed = self.outages.iter().any(|&(first, end)| (first..end).contains(&run));
            let allowed = match () {
                () if is_missed => 0..=0,
                () if run + 3 > *runs.end() => 1..=1,
                () => 0..=1,
            };
            assert!(
                all == 1 && allowed.contains(&last) && allowed.contains(&skip),
                "{found}"
            );
            match run % 3 {
                0 => assert!(fired <= 1 && (cancelled, moved) == (0, 1), "{found}"),
                1 => assert!(fired + cancelled == 1 && moved == 0, "{found}"),
                _ => assert!((fired, cancelled, moved) == (1, 0, 0), "{found}"),
            }
        }
    }

    async fn count(&self, kind: &str, run: u64) -> usize {
        let mut count = 0;
        while self.database.find(&effect(kind, run, count)).await.unwrap().is_some() {
            count += 1;
        }
        count
    }

    fn operator(&self) -> Inbox<Database> {
        Inbox::new(self.database.clone(), GROUP).unwrap()
    }

    /// Returns the number of the latest time of the schedules.
    async fn now(&self) -> u64 {
        number(self.database.read_checkpoints(&group(), "").await.unwrap().now)
    }

    fn start_all(&mut self) {
        while self.processes.len() < 3 {
            let inbox = Inbox::new(self.database.connect(&self.network, true), GROUP).unwrap();
            let mut consumer = Consumer::new(MemoryBroker::new(), inbox.clone()).attempts(1_000);
            for (name, missed) in POLICIES {
                consumer = consumer.schedule(
                    Schedule::every(name, Duration::from_secs(PERIOD))
                        .unwrap()
                        .missed(missed),
                );
            }
            let consumer = consumer.backoff(SECOND / 10, SECOND).poll_interval(SECOND);
            let (consumer, random) = (consumer.batch(self.random.pick(&[1, 4])), self.random.clone());
            let handler = async move |tx: &mut Tx, message: &Message| handle(tx, message, &inbox, &random).await;
            self.processes
                .push(tokio::spawn(async { consumer.run(handler).await.map(drop) }));
        }
    }

    async fn crash_all(&mut self) {
        while let Some(process) = self.processes.pop() {
            crash(process).await;
        }
    }
}

async fn crash(process: JoinHandle<Result<()>>) {
    process.abort();
    let ended = process.await;
    assert!(
        ended.as_ref().is_err_and(tokio::task::JoinError::is_cancelled),
        "{ended:?}"
    );
}

/// Each run of `all` sets a timer that is due at about the time of the next run, which moves it, cancels it or leaves it.
async fn handle(tx: &mut Tx, message: &Message, inbox: &Inbox<Database>, random: &Random) -> Result<(), BoxError> {
    let run = match std::str::from_utf8(&message.payload)? {
        "" => number(message.due_at().ok_or("no due time")?),
        text => text.parse()?,
    };
    write(tx, inbox, &message.subject, run).await?;
    if message.subject == "all" {
        let timer = |kind: &str, run: u64| {
            let timer = Timer::new(run.to_string(), run.to_string())?.id(format!("{kind} {run}"));
            Ok::<_, inbox_core::Error>(timer.subject(kind).after(8 * SECOND + random.millis(2_000)))
        };
        inbox.set_timer(tx, timer("fired", run)?).await?;
        let previous = run - 1;
        match previous % 3 {
            0 => inbox.set_timer(tx, timer("moved", previous)?).await?,
            1 if inbox.cancel_timer(tx, &previous.to_string()).await? != Cancellation::NotFound => {
                write(tx, inbox, "cancelled", previous).await?;
            }
            _ => {}
        }
    }
    sleep(random.millis(random.pick(&[5, 50, 1_000]))).await;
    if random.one_in(10) {
        return Err("simulation: an attempt fails".into());
    }
    Ok(())
}

async fn write(tx: &mut Tx, inbox: &Inbox<Database>, kind: &str, run: u64) -> Result<()> {
    for copy in 0..usize::MAX {
        let key = effect(kind, run, copy);
        if inbox
            .store()
            .try_claim(tx, key.group(), key.id().into())
            .await?
            .is_new()
        {
            break;
        }
    }
    Ok(())
}

fn effect(kind: &str, run: u64, copy: usize) -> Key {
    Key::new(
        "effects".try_into().unwrap(),
        MessageId::new(format!("{kind} {run} {copy}")).unwrap(),
    )
}

fn since_1970(time: SystemTime) -> Duration {
    time.duration_since(SystemTime::UNIX_EPOCH).unwrap()
}

fn number(time: SystemTime) -> u64 {
    since_1970(time).as_secs() / PERIOD
}
