//! [`World`]: one history, and all that the simulator does in it.

use std::sync::Arc;
use std::time::Duration;

use inbox_consumer::MemoryBroker;
use inbox_core::{Headers, Inbox, Message, PendingMessage, PendingState, Transactions};
use tokio::time::{Instant, sleep};
use tracing_subscriber::layer::SubscriberExt;

use crate::database::{Database, Shard, Time, millis, pick, time_of};
use crate::history::{Logs, Pair, Verdict, Version};
use crate::process::{self, Process, SCHEDULES, Surroundings};
use crate::{SECOND, laws};

const STEPS: usize = 14;
const PERIODS: [Time; 4] = [4_000, 6_000, 10_000, 45_000];

/// Per minute.
const RATES: [u32; 5] = [1, 60, 300, 600, 600];

/// Records are purged after this time.
const RETENTION: Duration = Duration::from_secs(120);

/// How long the rate is measured.
const WATCH: Duration = Duration::from_secs(15);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Hazard {
    /// A deployment, a rollback or a canary with other times, or without the schedules.
    NewTimes,
    /// The same for the rate.
    NewRate,
    Outage,
    Crash,
    Storm,
    Pause,
    PauseTimers,
    Burst,
    Duplicates,
    Hold,
    /// An operator retries or discards waiting messages, or purges.
    Operator,
    Restore,
    ClockStep,
    /// It acts only at the start.
    Shards,
}

use Hazard::{
    Burst, ClockStep, Crash, Duplicates, Hold, NewRate, NewTimes, Operator, Outage, Pause, PauseTimers, Restore,
    Shards, Storm,
};

const HAZARDS: [Hazard; 14] = [
    NewTimes,
    NewRate,
    Outage,
    Crash,
    Storm,
    Pause,
    PauseTimers,
    Burst,
    Duplicates,
    Hold,
    Operator,
    Restore,
    ClockStep,
    Shards,
];

pub(crate) struct World {
    around: Surroundings,
    hazards: Vec<Hazard>,
    has_keys: bool,
    /// The version of new processes.
    version: Version,
    processes: Vec<Process>,
    backups: (Time, Vec<Shard>),
    published: usize,
    /// From then on, nothing that has happened excuses a lower rate.
    calm_from: Instant,
}

impl World {
    /// With all hazards at once, the laws could demand little. `INBOX_TEST_HAZARDS` chooses them by their names.
    pub(crate) fn new() -> Self {
        let mut hazards = HAZARDS.to_vec();
        fastrand::shuffle(&mut hazards);
        match std::env::var("INBOX_TEST_HAZARDS") {
            Ok(names) => hazards.retain(|hazard| names.split(',').any(|name| name == format!("{hazard:?}"))),
            Err(_) => hazards.truncate(fastrand::usize(3..=7)),
        }
        let shards = if hazards.contains(&Shards) { 2 } else { 1 };
        Self {
            around: Surroundings {
                database: Arc::new(Database::new(shards, pick(&[1, 2, 8]))),
                broker: MemoryBroker::new(),
                history: Arc::default(),
                has_step: fastrand::bool(),
            },
            hazards,
            has_keys: fastrand::u8(..3) == 0,
            version: Version {
                period: Some(pick(&PERIODS)),
                rate: Some(pick(&RATES)),
            },
            processes: Vec::new(),
            backups: (0, Vec::new()),
            published: 0,
            calm_from: Instant::now(),
        }
    }

    pub(crate) async fn run(mut self) -> Verdict {
        let logs = Logs(Arc::clone(&self.around.history));
        let _logs = inbox_test_support::set_subscriber(tracing_subscriber::registry().with(logs));
        let (has_step, has_keys) = (self.around.has_step, self.has_keys);
        self.tell(&format!(
            "{:?}, {:?}, step: {has_step}, keys: {has_keys}",
            self.hazards, self.version
        ));
        self.start_all();
        sleep(5 * SECOND).await;
        self.back_up();
        for _ in 0..STEPS {
            match fastrand::u8(..6) {
                0 => self.publish(pick(&[30, 250])).await,
                1 => self.watch().await,
                _ => self.act(pick(&self.hazards)).await,
            }
            sleep(millis(pick(&[1_000, 12_000]))).await;
        }
        self.watch().await;
        let end = self.settle().await;
        let effects: Vec<_> = self
            .shards()
            .iter()
            .map(|shard| shard.store().state(Clone::clone))
            .collect();
        let mut history = std::mem::take(&mut *self.around.history.lock());
        let mut verdict = std::mem::take(&mut history.verdict);
        laws::judge(&history, &effects, end, &mut verdict);
        verdict
    }

    async fn act(&mut self, hazard: Hazard) {
        self.tell(&format!("{hazard:?}"));
        let began = self.now();
        match hazard {
            NewTimes => {
                let period = (fastrand::u8(..5) > 0).then(|| pick(&PERIODS));
                self.deploy(Version { period, ..self.version }).await;
            }
            NewRate => {
                let rate = (fastrand::u8(..6) > 0).then(|| pick(&RATES));
                self.deploy(Version { rate, ..self.version }).await;
            }
            Outage => {
                self.stop_all().await;
                self.interrupt().await;
                self.start_all();
            }
            Crash => {
                let process = self.processes.swap_remove(fastrand::usize(..self.processes.len()));
                process.end(&self.around, true).await;
                self.excuse(65 * SECOND);
                self.start_all();
            }
            Storm => {
                let time = millis(20_000);
                self.around.database.storm_for(time);
                sleep(time + 5 * SECOND).await;
                self.trouble(began);
            }
            Pause | PauseTimers => {
                self.set_paused(hazard, true).await;
                self.interrupt().await;
                self.set_paused(hazard, false).await;
                self.around.history.lock().pauses.push(began..self.now());
            }
            Burst => self.set_timers(pick(&[10, 300])).await,
            Duplicates => self.publish_duplicates().await,
            Hold => self.hold().await,
            Operator => self.operate().await,
            Restore if fastrand::bool() => self.back_up(),
            Restore => {
                let shard = fastrand::usize(..self.shards().len());
                self.around.database.restore(shard, &self.backups.1[shard]).await;
                self.around.history.lock().undone.push(self.backups.0..self.now());
                self.trouble(began);
                // The backup can have a limit that was removed since.
                self.excuse(100 * SECOND);
            }
            ClockStep => {
                let step = pick(&[-25_000, -2_000, 3_000, 90_000]);
                self.around.database.step(step);
                let now = self.around.database.now();
                self.around.history.lock().clock_stepped(now - step, now);
                sleep(Duration::from_millis(step.min(0).unsigned_abs() * fastrand::u64(..=1))).await;
                self.trouble(began);
            }
            Shards => {}
        }
        self.excuse(8 * SECOND);
    }

    /// Lets an outage or a pause last, perhaps with timers that become due in it, and with a deployment.
    async fn interrupt(&mut self) {
        if self.hazards.contains(&Burst) && fastrand::bool() {
            self.set_timers(pick(&[100, 300])).await;
        }
        sleep(20 * SECOND + millis(80_000)).await;
        if self.hazards.contains(&NewTimes) && fastrand::bool() {
            self.version.period = Some(pick(&PERIODS));
            self.tell(&format!("  to {:?}", self.version));
            if !self.processes.is_empty() {
                self.stop_all().await;
                self.start_all();
                sleep(millis(60_000)).await;
            }
        }
    }

    /// Replaces the processes one by one, or all at once, or tries the version in one and rolls it back.
    async fn deploy(&mut self, version: Version) {
        let (former, style) = (
            std::mem::replace(&mut self.version, version),
            pick(&["rolling", "at once", "canary"]),
        );
        self.tell(&format!("  to {version:?}, {style}"));
        for _ in 0..if style == "rolling" { self.processes.len() } else { 1 } {
            match style {
                "at once" => self.stop_all().await,
                _ => self.processes.remove(0).end(&self.around, false).await,
            }
            self.start_all();
            sleep(millis(if style == "canary" { 60_000 } else { 10_000 })).await;
        }
        if style == "canary" {
            self.version = former;
            // Sometimes, both versions stay.
            if fastrand::bool() {
                self.tell("  rolled back");
                self.processes.pop().unwrap().end(&self.around, false).await;
                self.start_all();
            }
        }
        if self.processes.iter().any(|process| process.version.rate.is_none()) {
            self.excuse(100 * SECOND);
        }
    }

    async fn set_paused(&self, hazard: Hazard, is_paused: bool) {
        for shard in self.shards() {
            let changed = match (hazard, is_paused) {
                (Pause, true) => shard.pause().await,
                (Pause, false) => shard.resume().await,
                (_, true) => shard.pause_timers().await,
                (_, false) => shard.resume_timers().await,
            };
            assert!(changed.unwrap());
        }
    }

    /// Sets pairs of timers that are due in the next seconds, in any order.
    async fn set_timers(&mut self, pairs: usize) {
        self.tell(&format!("  {pairs} pairs of timers"));
        let (first, spread) = (self.now() + 1_000, pick(&[1, 500, 5_000]));
        for _ in 0..pairs {
            let (key, due) = (
                format!("account-{}", fastrand::u64(..)),
                first + fastrand::i64(0..spread),
            );
            let shard = &self.shards()[fastrand::usize(..self.shards().len())];
            let (mut tx, mut ids) = (shard.store().begin().await.unwrap(), [String::new(), String::new()]);
            for place in pick(&[[0, 1], [1, 0]]) {
                let due = if place == 0 {
                    due
                } else {
                    due + 1 + fastrand::i64(0..=spread)
                };
                ids[place] = process::set(shard, &mut tx, &format!("{key}-{place}"), due, Some(&key))
                    .await
                    .unwrap();
            }
            shard.store().commit(tx).await.unwrap();
            self.around.history.lock().pairs.push(Pair { ids, due });
        }
        // Their messages keep the workers busy.
        self.excuse(u32::try_from(pairs).unwrap() * SECOND / 8 + 12 * SECOND);
    }

    async fn publish(&mut self, count: usize) {
        // A longer backlog would only make the simulation slow.
        let count = if self.backlog().await.len() > 300 { 10 } else { count };
        self.tell(&format!("Publish {count}"));
        for _ in 0..count {
            self.published += 1;
            self.send(&format!("parcel-{}", self.published), self.published);
        }
        self.excuse(8 * SECOND);
    }

    async fn publish_duplicates(&mut self) {
        for _ in 0..pick(&[20, 600]) {
            self.send("duplicate", 0);
        }
        self.publish(pick(&[5, 250])).await;
        self.excuse(25 * SECOND);
    }

    fn send(&self, id: &str, number: usize) {
        let key = (number % 60).to_string();
        let key = self.has_keys.then_some((Message::KEY_HEADER, key.as_str()));
        let headers: Headers = [("Message-Id", id)].into_iter().chain(key).collect();
        self.around
            .broker
            .publish_with_headers("limited", headers, number.to_string());
    }

    /// Ends the hold if there is one. Otherwise, a handler asks for one, which operators must see.
    async fn hold(&mut self) {
        if self.end_holds().await {
            return self.tell("  ended");
        }
        self.around.history.lock().wants_hold = true;
        self.publish(30).await;
        sleep(5 * SECOND).await;
        if !std::mem::take(&mut self.around.history.lock().wants_hold) {
            sleep(SECOND).await;
            let is_held = self.is_held().await;
            self.demand("a visible hold", is_held, "operators see none");
        }
    }

    async fn end_holds(&self) -> bool {
        let mut has_ended = false;
        for shard in self.shards() {
            for hold in shard.holds().await.unwrap() {
                has_ended |= shard.end_hold(&hold.id).await.unwrap();
            }
        }
        has_ended
    }

    async fn is_held(&self) -> bool {
        let mut is_held = false;
        for shard in self.shards() {
            is_held |= !shard.holds().await.unwrap().is_empty();
        }
        is_held
    }

    async fn operate(&mut self) {
        let (change, mut backlog) = (pick(&["retry", "discard", "purge"]), self.backlog().await);
        self.tell(&format!("  {change}, with {} messages", backlog.len()));
        backlog.sort_by_key(|(_, pending)| pending.available_at);
        backlog.truncate(backlog.len() / pick(&[1, 2]));
        for (shard, pending) in backlog {
            match change {
                "retry" => drop(self.shards()[shard].retry_checked(pending.message.id).await.unwrap()),
                "discard" => drop(self.shards()[shard].discard(pending.message.id).await.unwrap()),
                _ => {}
            }
        }
        for shard in self.shards().iter().filter(|_| change == "purge") {
            shard.purge(RETENTION).await.unwrap();
        }
    }

    /// Waits until nothing excuses a lower rate, and measures it. Operators must also see the next times.
    async fn watch(&mut self) {
        tokio::time::sleep_until(self.calm_from).await;
        let (is_held, first) = (self.is_held().await, self.around.history.lock().calls.len());
        // Duplicates of one key pass one at a time, so the messages behind them may still be in the broker.
        let has_arrived = !self.has_keys || !self.backlog().await.is_empty();
        self.tell("Watch");
        sleep(WATCH).await;
        let calls = self.around.history.lock().calls[first..].to_vec();
        let rates: Vec<Option<u32>> = self.processes.iter().map(|process| process.version.rate).collect();
        let limited: Vec<Instant> = calls.iter().filter_map(|(time, rate)| rate.and(Some(*time))).collect();
        let backlog = self.backlog().await.len();
        let details = format!(
            "{} runs in {WATCH:?} with {rates:?} per minute, and {backlog} waiting",
            calls.len()
        );
        let highest = rates.iter().flatten().copied().max().unwrap_or(1);
        self.demand(
            "the limit",
            laws::keeps_limit(&limited, highest, self.around.has_step),
            &details,
        );
        if is_held && rates.iter().any(Option::is_some) {
            self.demand("a pause under a hold", limited.is_empty(), &details);
        } else if has_arrived && backlog >= if self.has_keys { 60 } else { 5 } {
            let lowest = rates.iter().map(|rate| rate.unwrap_or(600)).min().unwrap();
            let least = u64::from(lowest) * WATCH.as_secs() * 9 / 600;
            self.demand("the rate", calls.len() as u64 >= least, &details);
        }
        self.look_at_schedules().await;
    }

    async fn look_at_schedules(&self) {
        let Some(longest) = self.processes.iter().filter_map(|process| process.version.period).max() else {
            return;
        };
        for (name, _) in SCHEDULES {
            let mut times = Vec::new();
            for shard in self.shards() {
                times.extend(
                    shard
                        .find_timer(name)
                        .await
                        .unwrap()
                        .map(|found| time_of(found.next) - self.now()),
                );
            }
            let is_right = matches!(times[..], [left] if (-5_000..=longest).contains(&left));
            self.demand(
                "a visible next time",
                is_right,
                &format!("{name} is due in {times:?} ms"),
            );
        }
    }

    /// Lets all work end. Returns the time until which each run must have its effect.
    async fn settle(&mut self) -> Time {
        self.tell("Settle");
        self.stop_all().await;
        self.end_holds().await;
        self.version = Version {
            period: Some(self.version.period.unwrap_or(10_000)),
            rate: Some(6_000),
        };
        self.start_all();
        sleep(10 * SECOND).await;
        let end = self.now();
        sleep(10 * SECOND).await;
        // Without the schedules, no more timers are set.
        self.stop_all().await;
        self.version.period = None;
        self.start_all();
        let mut left = usize::MAX;
        for _ in 0..40 {
            sleep(5 * SECOND).await;
            left = self.around.broker.unacknowledged();
            for shard in self.shards() {
                let counts = shard.count_pending().await.unwrap();
                let timers = shard.timers(9, usize::MAX).await.unwrap();
                left += usize::try_from(counts.waiting + counts.running + counts.dead).unwrap();
                left += timers.iter().filter(|timer| timer.schedule.is_none()).count();
            }
            if left == 0 {
                break;
            }
        }
        self.demand("an end of all work", left == 0, &format!("{left} are left"));
        self.stop_all().await;
        end
    }

    /// Returns the messages of the limited route in the store, with their shards.
    async fn backlog(&self) -> Vec<(usize, PendingMessage)> {
        let mut backlog = Vec::new();
        for (position, shard) in self.shards().iter().enumerate() {
            let waiting = shard.list_pending(PendingState::Waiting, None, u32::MAX).await.unwrap();
            backlog.extend(waiting.into_iter().map(|pending| (position, pending)));
        }
        backlog.retain(|(_, pending)| pending.message.subject == "limited");
        backlog
    }

    fn back_up(&mut self) {
        self.backups = (
            self.now(),
            self.shards().iter().map(|shard| shard.store().backup()).collect(),
        );
    }

    fn start_all(&mut self) {
        while self.processes.len() < 3 {
            self.processes.push(Process::start(&self.around, self.version));
        }
    }

    async fn stop_all(&mut self) {
        let crashes = self.hazards.contains(&Crash) && fastrand::bool();
        let ends = self
            .processes
            .drain(..)
            .map(|process| process.end(&self.around, crashes));
        futures_util::future::join_all(ends).await;
        if crashes {
            self.excuse(65 * SECOND);
        }
    }

    fn trouble(&mut self, began: Time) {
        self.around.history.lock().troubles.push(began..self.now() + 1);
        self.excuse(65 * SECOND);
    }

    fn excuse(&mut self, time: Duration) {
        self.calm_from = self.calm_from.max(Instant::now() + time);
    }

    fn demand(&self, kind: &'static str, holds: bool, details: &str) {
        let now = self.now();
        self.around
            .history
            .lock()
            .verdict
            .demand(kind, holds, || format!("at {now}, {details}"));
    }

    fn tell(&self, text: &str) {
        let line = format!("{:>7} {text}", self.now());
        self.around.history.lock().verdict.trace.push(line);
    }

    fn now(&self) -> Time {
        self.around.database.latest()
    }

    fn shards(&self) -> &[Inbox<Shard>] {
        &self.around.database.shards
    }
}
