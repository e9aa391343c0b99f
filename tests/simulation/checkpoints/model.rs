//! Mixes deliveries, crashes, purges, restores, rewinds and new logs at random. Each message has exactly one effect, or it
//! is in a gap or a replay that was reported. At the end, the records are restored without their checkpoints.

use std::collections::HashSet;
use std::ops::Range;

use inbox_simulation::database::Backup;
use inbox_test_support::{Fields, Random, all_events, has_code};
use tokio::time::sleep;
use tracing::Level;

use crate::doubts::UNACCOUNTED;
use crate::script::Process;
use crate::{KINDS, Kind, RETENTION, SECOND, World, seeds};

const STEPS: usize = 50;

struct Model {
    world: World,
    random: Random,
    processes: Vec<Process>,
    most_processes: usize,
    /// Oldest first. A restore ends the history of the later ones.
    backups: Vec<Backup>,
    /// Whether records are deleted behind the consumers' backs, and logs are replaced.
    is_hostile: bool,
    /// Since the last purge.
    is_restored: bool,
    has_lost: bool,
    story: Vec<&'static str>,
}

impl Model {
    async fn step(&mut self) {
        let number = self.random.below(if self.is_hostile { 24 } else { 22 });
        self.act(number).await;
    }

    async fn act(&mut self, number: u32) {
        let action = match number {
            0..=6 => {
                self.world.publish(1 + self.random.below(25) as usize);
                "publish"
            }
            7..=10 if self.processes.len() < self.most_processes => {
                self.processes.push(self.world.start());
                "start"
            }
            11 | 12 if !self.processes.is_empty() => {
                self.processes.remove(0).crash().await;
                "crash"
            }
            13 if !self.processes.is_empty() => {
                self.processes.remove(0).stop().await;
                "stop"
            }
            14 | 15 => {
                self.backups.push(self.world.database().backup());
                "back up"
            }
            16 | 17 => self.restore().await,
            18 | 19 => {
                // Otherwise, the purge makes the gap behind a closed checkpoint unreadable.
                if std::mem::take(&mut self.is_restored) && !self.is_hostile {
                    self.ensure_process();
                }
                self.world.purge().await;
                "purge"
            }
            20 => {
                // A later position could be a move past messages that a restore has lost.
                self.world.move_to(0);
                "rewind"
            }
            22 => {
                self.world.replace_log();
                "new log"
            }
            23 => {
                // An unacknowledged message needs its record, with or without checkpoints.
                self.ensure_process();
                self.world.drained().await;
                self.crash_all().await;
                sleep(2 * RETENTION).await;
                self.world.database().delete_old_records();
                "foreign purge"
            }
            _ => "wait",
        };
        self.story.push(action);
        sleep(self.random.millis([10, 100, 2_000][self.random.below(3) as usize])).await;
    }

    async fn restore(&mut self) -> &'static str {
        self.backups
            .truncate(1 + self.random.below(u32::try_from(self.backups.len()).unwrap() + 3) as usize);
        self.is_restored = true;
        let effects = self.world.total_effects();
        let is_failover = self.random.below(2) == 0;
        if !is_failover {
            self.crash_all().await;
        }
        self.world.database().restore(self.backups.last().unwrap(), is_failover);
        self.has_lost |= self.world.total_effects() < effects;
        if is_failover { "fail over" } else { "restore" }
    }

    /// Loses the effects of new messages but not their checkpoints, and rewinds to them. Returns the first one's number.
    async fn restore_without_checkpoints(&mut self) -> usize {
        self.ensure_process();
        self.world.settled().await;
        // Without a retention, a consumer replaces purged canaries only after a minute.
        let has_canaries = self.world.retention.is_some() || self.random.below(2) == 0;
        if has_canaries {
            sleep(60 * SECOND).await;
        }
        let (backup, first) = (self.world.database().backup(), self.world.published);
        let position = self.world.floor();
        for _ in 0..STEPS / 4 {
            // Publishes, starts, crashes, stops or purges.
            let number = self.random.below(16);
            self.act(if number < 14 { number } else { 18 }).await;
        }
        self.ensure_process();
        self.world.settled().await;
        if self.random.below(2) == 0 {
            self.crash_all().await;
        }
        self.world.database().restore_without_checkpoints(&backup);
        self.story.push("restore without checkpoints");
        self.replay_from(position).await;
        first
    }

    async fn replay_from(&mut self, position: u64) {
        self.world.move_to(position);
        self.ensure_process();
        self.world.settled().await;
        self.crash_all().await;
    }

    fn ensure_process(&mut self) {
        if self.processes.is_empty() {
            self.processes.push(self.world.start());
        }
    }

    async fn crash_all(&mut self) {
        for process in self.processes.drain(..) {
            process.crash().await;
        }
    }
}

/// Returns whether commits were lost, and all of them were repaired.
async fn run(mut world: World, kind: Kind, seed: u64) -> bool {
    let is_hostile = seed % 2 == 1;
    world.retention = (!is_hostile).then_some(RETENTION);
    world.run().await;
    let mut model = Model {
        backups: vec![world.database().backup()],
        world,
        random: Random::new(seed),
        processes: Vec::new(),
        most_processes: if kind == Kind::Shared { 2 } else { 1 },
        is_hostile,
        is_restored: false,
        has_lost: false,
        story: Vec::new(),
    };
    let logged = all_events(async {
        for _ in 0..STEPS {
            model.step().await;
        }
        model.ensure_process();
        model.world.settled().await;
    })
    .await;
    model.crash_all().await;
    let of_level = |level| {
        logged
            .iter()
            .filter(move |(own, _)| *own == level)
            .map(|(_, fields)| fields)
    };
    let reports: Vec<&Fields> = of_level(Level::ERROR).collect();
    let doubts: Vec<&Fields> = of_level(Level::WARN).filter(|one| has_code(one, UNACCOUNTED)).collect();
    let context = format!(
        "{kind:?}, seed {seed}: {}; {reports:?}; {doubts:?}",
        model.story.join(", ")
    );
    let entries = model.world.with_log(|log| log.entries.clone());
    let log: Vec<String> = entries
        .iter()
        .map(|entry| format!("m{}", entry.unwrap().order))
        .collect();
    let number = |report: &Fields, field| report[field].parse::<usize>().unwrap();
    let gap = |report: &&Fields| {
        assert!(has_code(report, "code=possible_loss_*"), "{context}");
        number(report, "position")..number(report, "position") + number(report, "messages")
    };
    let gaps: Vec<Range<usize>> = reports.iter().map(gap).collect();
    let doubted = doubts
        .iter()
        .flat_map(|doubt| number(doubt, "position")..number(doubt, "until"));
    let in_doubt: HashSet<&String> = doubted.filter_map(|at| log.get(at)).collect();
    let in_log: HashSet<&String> = log.iter().collect();
    let in_gap: HashSet<&String> = gaps.into_iter().flatten().filter_map(|at| log.get(at)).collect();
    for (id, effects) in model.world.effects() {
        // Messages of a log that is gone cannot be read again, which its own warning says.
        let may_miss = in_gap.contains(&id) || !in_log.contains(&id);
        // Only a deletion behind the consumers' backs excuses a repetition, and only if that was reported.
        let may_repeat = is_hostile && (in_doubt.contains(&id) || (!in_log.contains(&id) && !doubts.is_empty()));
        let is_excused = if effects == 0 { may_miss } else { may_repeat };
        assert!(effects == 1 || is_excused, "{id} has {effects} effects; {context}");
    }
    let first = model.restore_without_checkpoints().await;
    let (effects, story) = (model.world.effects(), model.story[STEPS..].join(", "));
    for id in (first..model.world.published).map(|number| format!("m{number}")) {
        assert_eq!(effects[&id], 1, "effects of {id}; {context}; then {story}");
    }
    model.has_lost && reports.is_empty()
}

#[tokio::test(start_paused = true)]
async fn each_message_has_one_effect_or_its_gap_is_reported() {
    let seeds = seeds();
    let mut repaired = 0;
    for (kind, seed) in seeds.clone().flat_map(|seed| KINDS.map(|kind| (kind, seed))) {
        repaired += u64::from(run(World::new(kind), kind, seed).await);
    }
    // Reports must not excuse everything.
    assert!(repaired >= (seeds.end - seeds.start) / 2, "{repaired}");
}

#[tokio::test(start_paused = true)]
async fn the_same_holds_for_shards_with_a_version_and_without() {
    for (kind, seed) in seeds().flat_map(|seed| KINDS.map(|kind| (kind, seed))) {
        let mut world = World::with_shards(kind, 2);
        world.shard_version = (seed % 4 < 2).then_some(0);
        run(world, kind, seed).await;
    }
}
