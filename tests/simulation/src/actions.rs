//! [`Action`]: all that the simulator does to its world.

use std::sync::atomic::Ordering;
use std::time::Duration;

use inbox_consumer::{Checkpointing, Outbox};
use inbox_core::{Inbox, PendingCounts, PendingState};
use inbox_test_support::OneMessage;
use tokio::time::{Instant, sleep};

use crate::broker::{Entry, PartitionLog};
use crate::database::{Backup, GROUP};
use crate::operator::is_in_doubt;
use crate::process::shard_of;
use crate::setting::{Kind, RETENTION, Random, SECOND, Setting};
use crate::truth::Service;
use crate::world::World;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// The subscription is created somewhere in the log.
    Begin,
    Publish,
    PublishAgain,
    /// A second copy of any earlier message.
    PublishLate,
    Start,
    StartWithoutCheckpoints,
    StartGreen,
    Stop,
    Crash,
    Rest,
    /// The service rests at zero for most of a retention, and that backup is restored later. Two processes then start.
    RestoreAtZero,
    Storm,
    /// A process is replaced while one partition cannot be read for four retentions, and purges go on.
    Outage,
    Rebalance,
    BackUp,
    Restore,
    FailOver,
    RestoreRecords,
    Purge,
    PurgeBlindly,
    /// Rewinds each partition to its start.
    Replay,
    Move,
    /// The same, as a runbook says.
    Rewind,
    ChangeFilter,
    Rename,
    /// The service moves to a copy of its log under another name, and reads that from the start.
    Mirror,
    AddPartition,
    DropPartition,
    SwapVolume,
    Cut,
    Compact,
    Expire,
    /// A message cannot be read, and an operator moves the subscription past it.
    Damage,
    Forget,
    Reset,
    Release,
    MoveShards,
    /// All processes end, and the next ones have another source of ids.
    ChangeIds,
    /// The same replica by replica, while messages arrive.
    RollOutIds,
    /// Such a deployment is taken back, after some or all of the replicas.
    RollBackIds,
}

impl Action {
    /// Each history has these, and a few hazards. With all of them, some excuse would always hold.
    pub fn draw_menu(setting: Setting, changes_ids: bool, random: &Random) -> Vec<Self> {
        use Action::*;
        let mut menu = vec![
            Publish, Publish, Publish, Publish, Start, Start, Stop, Crash, Rest, Purge,
        ];
        // Another source of ids excuses each replay of earlier messages, so it would hide what most hazards test.
        if random.one_in(8) || changes_ids {
            menu.push(random.pick(&[ChangeIds, RollOutIds, RollBackIds]));
            menu.extend(random.pick::<&[Self]>(&[&[], &[Rebalance], &[BackUp, Restore], &[BackUp, FailOver]]));
            return menu;
        }
        let mut hazards: Vec<&[Self]> = vec![
            &[PublishAgain, PublishLate],
            &[StartWithoutCheckpoints],
            &[StartGreen],
            &[Storm],
            &[Outage],
            &[PurgeBlindly],
            &[Forget],
            &[Reset],
            &[Release],
            &[BackUp, Restore],
            &[BackUp, Restore],
            &[BackUp, FailOver],
            &[BackUp, FailOver],
        ];
        if setting.kind != Kind::WorkQueue {
            hazards.extend::<[&[Self]; 12]>([
                &[Mirror],
                &[RestoreAtZero],
                &[Replay],
                &[Replay],
                &[Move],
                &[Rename],
                &[SwapVolume],
                &[Cut],
                &[Compact],
                &[Expire],
                &[BackUp, RestoreRecords],
                &[Damage],
            ]);
        }
        match setting.kind {
            Kind::Owned => hazards.extend::<[&[Self]; 3]>([&[Rebalance], &[AddPartition], &[DropPartition]]),
            Kind::Shared => hazards.extend::<[&[Self]; 2]>([&[ChangeFilter]; 2]),
            Kind::WorkQueue => {}
        }
        if setting.shards > 1 {
            hazards.extend::<[&[Self]; 4]>([&[MoveShards]; 4]);
        }
        (0..=random.below(4)).for_each(|_| menu.extend(random.pick(&hazards)));
        menu
    }

    /// Returns whether this is part of the life of every service.
    pub const fn is_healthy(self) -> bool {
        use Action::*;
        matches!(
            self,
            Begin
                | Publish
                | PublishAgain
                | PublishLate
                | Start
                | Stop
                | Rest
                | Rebalance
                | BackUp
                | Purge
                | AddPartition
        )
    }

    /// Returns whether the messages of a key must still have their effects in order after this.
    pub const fn keeps_order(self) -> bool {
        use Action::*;
        matches!(
            self,
            Publish
                | Start
                | StartWithoutCheckpoints
                | Stop
                | Crash
                | Rest
                | Storm
                | Outage
                | Rebalance
                | BackUp
                | Purge
                | PurgeBlindly
                | Replay
                | AddPartition
                | DropPartition
                | Reset
                | Release
        )
    }
}

impl World {
    pub async fn act(&mut self, action: Action) {
        use Action::*;
        match action {
            Begin => self.begin_anywhere(),
            Publish | PublishAgain | PublishLate => self.publish(action),
            RestoreAtZero => Box::pin(self.restore_at_zero()).await,
            ChangeIds | RollOutIds | RollBackIds => Box::pin(self.deploy_other_ids(action)).await,
            Rewind => unreachable!("only the operator rewinds"),
            Start | StartWithoutCheckpoints | StartGreen | Stop | Crash | Rest => self.act_on_processes(action).await,
            Storm => {
                let time = self.random.millis(10_000);
                self.network.storm_for(time);
                self.note(action, time);
            }
            Outage => Box::pin(self.outlast_an_outage()).await,
            BackUp | Restore | FailOver | RestoreRecords | MoveShards => self.act_on_databases(action).await,
            Purge | PurgeBlindly | Forget | Reset | Release => self.act_on_records(action).await,
            Rebalance | Replay | Move | ChangeFilter | Rename | Mirror | AddPartition | DropPartition => {
                self.act_on_subscription(action).await;
            }
            SwapVolume | Cut | Compact | Expire | Damage => self.act_on_log(action),
        }
        self.cluster.news.notify_waiters();
    }

    fn begin_anywhere(&mut self) {
        let mut server = self.cluster.lock();
        for partition in 0..server.logs().len() {
            let position = self.random.up_to(server.logs()[partition].end());
            server.move_to(&self.subscription, partition, position);
            self.truth
                .lock()
                .acted_at(Action::Begin, partition, position, Vec::new());
        }
    }

    async fn restore_at_zero(&mut self) {
        self.settle().await;
        self.stop_all().await;
        self.note(Action::Stop, "all");
        let backup = self.blue[0].backup();
        self.act(Action::Publish).await;
        self.settle().await;
        self.restore_to(&backup).await;
        self.pass(RETENTION / 5).await;
        self.act(Action::Start).await;
        // A member gets its partitions only after a while.
        self.cluster.lock().assigns_from = Instant::now() + 3 * SECOND;
        self.pass(SECOND + SECOND / 2).await;
        self.act(Action::Start).await;
    }

    pub async fn restore_to(&mut self, backup: &Backup) {
        self.crash_all().await;
        self.blue[0].restore(backup, false);
        self.note(Action::Restore, "shard 0");
    }

    async fn outlast_an_outage(&mut self) {
        // It takes long, so one is enough.
        if self.truth.lock().steps.iter().any(|step| step.action == Action::Outage) {
            return;
        }
        let partition = self.random.below(self.cluster.lock().logs().len());
        self.truth.lock().acted_in(Action::Outage, partition..partition + 1);
        self.cluster.lock().unreadable.insert(partition);
        self.act(Action::Crash).await;
        self.ensure_process();
        self.pass(4 * RETENTION).await;
        self.act(Action::Purge).await;
        self.make_all_readable();
    }

    pub(crate) fn note(&self, action: Action, details: impl std::fmt::Debug) {
        self.truth.lock().acted(action, Vec::new(), &format!("{details:?}"));
    }

    fn publish(&mut self, action: Action) {
        let (mut server, mut truth, now) = (self.cluster.lock(), self.truth.lock(), self.now());
        let first = truth.entries.len();
        if action == Action::Publish {
            for serial in first..=first + self.random.below(self.random.pick(&[3, 30])) {
                let partition = self.random.below(server.logs().len());
                truth.published(server.append(serial, serial, partition, now));
            }
        } else if action == Action::PublishLate {
            let original = truth.entries[self.random.below(first)];
            truth.published(server.append(first, original.order, original.partition, now));
        } else if let Some(last) = truth.entries.last().copied() {
            // The guide asks for a retention that is much longer than a producer repeats a message.
            let original = truth.entries[last.order];
            if now < original.published_at + RETENTION / 10 {
                truth.published(server.append(first, last.order, last.partition, now));
            }
        }
        let ends: Vec<u64> = server.logs().iter().map(PartitionLog::end).collect();
        let details = format!("{} from m{first}, to {ends:?}", truth.entries.len() - first);
        truth.acted(action, Vec::new(), &details);
    }

    async fn act_on_processes(&mut self, action: Action) {
        let (service, checkpointing) = match action {
            Action::Stop | Action::Crash if !self.processes.is_empty() => {
                let process = self.processes.remove(self.random.below(self.processes.len()));
                self.note(action, (process.service, process.checkpointing));
                let ended = if action == Action::Stop {
                    process.stop().await
                } else {
                    process.crash().await
                };
                return self.ended(ended);
            }
            Action::Rest => return self.settle().await,
            Action::Start => (Service::Blue, Checkpointing::On),
            Action::StartWithoutCheckpoints => (Service::Blue, Checkpointing::Off),
            Action::StartGreen => (Service::Green, Checkpointing::On),
            _ => return,
        };
        if self.processes.len() < 3 {
            self.note(action, "");
            self.start(service, checkpointing);
        }
    }

    async fn act_on_databases(&mut self, action: Action) {
        let shard = self.random.below(self.blue.len());
        if action == Action::BackUp {
            self.note(action, shard);
            return self.backups[shard].push(self.blue[shard].backup());
        }
        if action == Action::MoveShards {
            return self.move_shards().await;
        }
        // A restore ends the history of the later backups.
        let backups = &mut self.backups[shard];
        backups.truncate(1 + self.random.below(backups.len() + 3));
        let number = backups.len() - 1;
        if action != Action::FailOver {
            self.crash_all().await;
        }
        let (database, backup) = (&self.blue[shard], &self.backups[shard][number]);
        if action == Action::RestoreRecords {
            database.restore_records(backup).await;
            self.note(action, format_args!("shard {shard} to backup {number}"));
            Box::pin(self.act(Action::Replay)).await;
            self.settle().await;
        } else {
            database.restore(backup, action == Action::FailOver);
            self.note(action, format_args!("shard {shard} to backup {number}"));
        }
    }

    /// Stops the consumers, and copies the records of the messages that move, as the guide says.
    async fn move_shards(&mut self) {
        loop {
            self.finish_pending().await;
            self.stop_all().await;
            if self.pending().await.is_empty() || self.truth.lock().has_violation() {
                break;
            }
        }
        self.is_repaired.store(false, Ordering::Relaxed);
        // A pending message must not come back to a shard that is no longer its own.
        for (database, backups) in self.blue.iter().zip(&mut self.backups) {
            for backup in std::mem::take(backups) {
                if !backup.has_pending_messages().await {
                    backups.push(backup);
                }
            }
            backups.push(database.backup());
        }
        self.shard_shift += 1;
        self.setting.shard_version = self.setting.shard_version.map(|version| version + 1);
        self.note(Action::MoveShards, self.setting.shard_version);
        let entries = self.truth.lock().entries.clone();
        for shards in [&self.blue, &self.green] {
            let recorded = shards
                .iter()
                .flat_map(|one| self.truth.lock().contents(one.place).recorded());
            let recorded: Vec<_> = recorded.collect();
            for entry in &entries {
                let to = &shards[shard_of(entry.order, self.shard_shift, shards.len())];
                // The data moves even if its record is purged.
                if recorded.contains(&entry.id()) {
                    to.copy_record(entry.id()).await;
                }
                self.truth.lock().copied(to.place, entry.id());
            }
        }
    }

    async fn act_on_records(&mut self, action: Action) {
        let mut forgotten = Vec::new();
        match action {
            Action::Purge | Action::PurgeBlindly => {
                self.pass(self.random.pick(&[SECOND, RETENTION, 2 * RETENTION])).await;
            }
            Action::Forget => {
                let entries = &self.truth.lock().entries;
                forgotten.extend(entries.get(self.random.below(entries.len() + 1)));
            }
            _ => {}
        }
        let orders: Vec<usize> = forgotten.iter().map(|entry: &Entry| entry.order).collect();
        self.truth
            .lock()
            .acted(action, forgotten.clone(), &format!("{orders:?}"));
        for database in &self.blue {
            let inbox = Inbox::new(database.clone(), GROUP).unwrap();
            match (action, forgotten.first()) {
                (Action::Purge, _) => drop(inbox.purge(RETENTION).await.unwrap()),
                (Action::PurgeBlindly, _) => database.purge_blindly(RETENTION).await,
                (Action::Reset, _) => drop(inbox.reset_checkpoints().await.unwrap()),
                (Action::Release, _) => drop(inbox.release_checkpoints(5 * SECOND).await.unwrap()),
                (_, entry) => {
                    if let Some(entry) = entry {
                        inbox.forget(entry.id()).await.unwrap();
                    }
                }
            }
        }
    }

    async fn act_on_subscription(&mut self, action: Action) {
        if matches!(action, Action::Rename | Action::Mirror | Action::DropPartition) {
            while let Some(process) = self.processes.pop() {
                let ended = if self.random.one_in(3) {
                    process.crash().await
                } else {
                    process.stop().await
                };
                self.ended(ended);
            }
        }
        // The server leaves no trace of a filter that is taken back before a consumer has seen it.
        let last_change = self
            .truth
            .lock()
            .steps
            .iter()
            .rfind(|step| step.action == action)
            .map(|step| step.at);
        if let Some(last) = last_change.filter(|_| action == Action::ChangeFilter) {
            self.pass((2 * SECOND).saturating_sub(last.elapsed())).await;
        }
        let (cluster, random) = (self.cluster.clone(), &self.random);
        let mut server = cluster.lock();
        let all = 0..server.logs().len();
        let details = match action {
            Action::Rebalance => format!("{:?}", server.rebalance(true)),
            Action::Replay => format!(
                "{:?}",
                all.for_each(|partition| server.move_to(&self.subscription, partition, 0))
            ),
            Action::Move => {
                let partition = random.below(all.end);
                let position = random.up_to(server.logs()[partition].end());
                server.move_to(&self.subscription, partition, position);
                return self.truth.lock().acted_at(action, partition, position, Vec::new());
            }
            Action::ChangeFilter => {
                let filter = random.pick(&["", "a", "b"]);
                server.durable(&self.subscription).filter = filter;
                let mut left_out = self.truth.lock().entries.clone();
                left_out.retain(|entry| !entry.is_selected_by(filter));
                return self.truth.lock().acted(action, left_out, &format!("to {filter:?}"));
            }
            Action::Rename => {
                let (name, continues) = (format!("{}+", self.subscription), random.one_in(2));
                for partition in all.filter(|_| continues) {
                    let floor = server.floor(&self.subscription, partition);
                    server.move_to(&name, partition, floor);
                }
                server.damaged.retain(|_| continues);
                self.subscription = name;
                format!("continues: {continues}")
            }
            Action::Mirror => format!("{:?}", server.mirror()),
            Action::AddPartition if all.end < 5 => format!("{:?}", server.add_partition()),
            Action::DropPartition if self.partitions.min(all.end) > 1 => {
                self.partitions = self.partitions.min(all.end) - 1;
                return self.truth.lock().acted_in(action, self.partitions..usize::MAX);
            }
            _ => return,
        };
        self.truth.lock().acted(action, Vec::new(), &details);
    }

    pub fn swap_volume(&self, downtime: Duration) {
        let (mut server, mut truth) = (self.cluster.lock(), self.truth.lock());
        let logs = server.logs().iter();
        let all = logs.flat_map(|log| log.entries.iter().flatten().copied()).collect();
        server.swap_volume(downtime);
        truth.acted(Action::SwapVolume, all, "");
    }

    fn act_on_log(&mut self, action: Action) {
        let (mut server, random) = (self.cluster.lock(), &self.random);
        let partition = random.below(server.logs().len());
        let (start, end) = (server.logs()[partition].start, server.logs()[partition].end());
        let mut position = start + random.up_to(end - start);
        let downtime = SECOND + random.millis(3_000);
        let entries: Vec<Entry> = match action {
            Action::SwapVolume => {
                drop(server);
                return self.swap_volume(downtime);
            }
            Action::Cut => server.cut(partition, position, downtime),
            Action::Compact => {
                let last = server.floor(&self.subscription, partition).saturating_sub(1);
                position = if random.one_in(3) { position } else { last };
                server.logs()[partition].delete(position).into_iter().collect()
            }
            Action::Expire => {
                let log = &mut server.logs()[partition];
                log.start = position;
                (start..position).filter_map(|position| log.delete(position)).collect()
            }
            _ => {
                let floor = server.floor(&self.subscription, partition);
                let Some(damaged) = (floor < end).then(|| server.logs()[partition].delete(floor)).flatten() else {
                    return;
                };
                server.damaged.insert((partition, floor));
                position = floor + 1;
                server.move_to(&self.subscription, partition, position);
                vec![damaged]
            }
        };
        self.truth.lock().acted_at(action, partition, position, entries);
    }

    /// Lets the operator retry the dead letters, and waits until no message is pending.
    pub async fn finish_pending(&mut self) {
        self.is_repaired.store(true, Ordering::Relaxed);
        self.ensure_process();
        for _ in 0..600 {
            self.decide_doubts().await;
            for database in &self.blue {
                let inbox = Inbox::new(database.clone(), GROUP).unwrap();
                let dead = inbox.list_pending(PendingState::Dead, None, 1_000).await.unwrap();
                for dead in dead.into_iter().filter(|dead| !is_in_doubt(dead)) {
                    // A message that was in doubt and has failed since still counts as possibly having effects.
                    let _ = inbox.store().retry(&inbox.key(dead.message.id)).await.unwrap();
                }
            }
            if self.pending().await.is_empty() {
                return;
            }
            sleep(SECOND / 2).await;
            self.restart_ended().await;
        }
        let left = self.pending().await;
        self.truth.lock().violate("messages stay pending", left);
    }

    /// Returns the counts of the blue inboxes and outboxes that have work.
    async fn pending(&self) -> Vec<PendingCounts> {
        let mut all = Vec::new();
        for database in &self.blue {
            let inbox = Inbox::new(database.clone(), GROUP).unwrap();
            all.push(Outbox::new(&inbox).unwrap().inbox().count_pending().await.unwrap());
            all.push(inbox.count_pending().await.unwrap());
        }
        all.retain(|pending| pending.waiting + pending.running + pending.dead > 0);
        all
    }
}
