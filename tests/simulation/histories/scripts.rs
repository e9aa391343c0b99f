//! Histories that random seeds have found once, or find too rarely. The laws judge them, and a seed only varies their timing.

use std::ops::Range;

use inbox_consumer::Checkpointing;
use inbox_core::{Checkpoint, Inbox};
use inbox_simulation::alarms;
use inbox_simulation::database::GROUP;
use inbox_simulation::network::FAST;
use inbox_simulation::setting::{Handlers, Kind, RETENTION, Random, SECOND, Setting};
use inbox_simulation::truth::{Service, Tally};
use inbox_simulation::world::World;
use tokio::time::Instant;

use crate::{number, simulate};
use inbox_simulation::actions::Action::{
    ChangeIds, Crash, FailOver, Publish, Rebalance, Replay, Rest, RollBackIds, RollOutIds, Start, StartGreen, Stop,
    SwapVolume,
};

pub(crate) const PLAIN: Setting = Setting {
    kind: Kind::Owned,
    partitions: 1,
    shards: 1,
    shard_version: Some(0),
    retention: Some(RETENTION),
    handlers: Handlers::Reliable,
    is_ordered: false,
    has_outbox: false,
    hides_start: false,
};

/// Returns the seed in `INBOX_TEST_SEED`, or else the first `count`.
fn seeds_or(count: u64) -> Range<u64> {
    number("INBOX_TEST_SEED").map_or(0..count, |seed| seed..seed + 1)
}

/// Runs a script and the end of each history, which purges and replays everything.
pub(crate) fn check(setting: Setting, seeds: u64, script: impl AsyncFn(&mut World) + Copy) -> Tally {
    check_seeds(setting, seeds_or(seeds), script)
}

/// Like [`check`], for a script that needs the timing of these seeds.
pub(crate) fn check_seeds(setting: Setting, seeds: Range<u64>, script: impl AsyncFn(&mut World) + Copy) -> Tally {
    let mut tally = Tally::default();
    for seed in seeds {
        let verdict = simulate(seed, async {
            World::with(setting, Random::new(seed)).await.follow(script).await
        });
        assert!(
            verdict.violation.is_none() && verdict.no_help.is_none(),
            "INBOX_TEST_SEED={seed} fails: {verdict}"
        );
        tally.add(&verdict.tally);
    }
    tally
}

/// This was the seed 7300047 in version 0.1.4.
#[test]
fn stop_just_after_a_failover_leaves_a_checkpoint() {
    let tally = check(PLAIN, 4, async |world| {
        world.act(Publish).await;
        world.act(Start).await;
        world.pass(SECOND / 3).await;
        world.act(FailOver).await;
        world.act(Publish).await;
        world.pass(SECOND / 3).await;
        world.act(Stop).await;
        world.pass(2 * RETENTION).await;
        Inbox::new(world.blue[0].clone(), GROUP)
            .unwrap()
            .purge(RETENTION)
            .await
            .unwrap();
        world.act(Replay).await;
    });
    assert_eq!(tally.excused_repeats, 0);
}

/// This was the seed 7300189. One shard lets deliveries of the second log pass, while the other one already surveys that.
#[test]
fn shard_does_not_correct_a_checkpoint_of_another_log() {
    let setting = Setting {
        shards: 2,
        retention: None,
        ..PLAIN
    };
    check(setting, 30, async |world| {
        world.act(Publish).await;
        world.act(Rest).await;
        world.act(Crash).await;
        let end = world.cluster.lock().logs()[0].end();
        world.act(SwapVolume).await;
        world.pass(5 * SECOND).await;
        while world.cluster.lock().logs()[0].end() <= end {
            world.act(Publish).await;
        }
        world.act(StartGreen).await;
        world.pass(2 * SECOND).await;
        world.stop_all().await;
        world.cluster.lock().move_to("billing", 0, end);
        world.act(Start).await;
        world.pass(3 * SECOND).await;
        world.act(Crash).await;
        world.act(SwapVolume).await;
    });
}

#[test]
fn restore_after_a_change_of_ids_is_repaired() {
    for kind in [Kind::Owned, Kind::Shared] {
        for change in [ChangeIds, RollOutIds, RollBackIds] {
            let setting = Setting {
                kind,
                retention: None,
                ..PLAIN
            };
            let tally = check(setting, 4, async |world| {
                for action in [Publish, Start, Start, Rest, change, Rest] {
                    world.act(action).await;
                }
                let backup = world.blue[0].backup();
                world.act(Publish).await;
                world.act(Rest).await;
                world.restore_to(&backup).await;
            });
            assert!(
                tally.repaired + tally.retried > 0 && tally.excused_losses() == 0,
                "{kind:?}, {change:?}: {tally:?}"
            );
        }
    }
}

#[test]
fn clean_change_of_ids_raises_no_alarm_and_its_rollback_brings_the_coverage_back() {
    for kind in [Kind::Owned, Kind::Shared] {
        let tally = check(Setting { kind, ..PLAIN }, 2, async |world| {
            world.act(Publish).await;
            for _ in 0..2 {
                world.act(Rest).await;
                world.pass(2 * RETENTION).await;
                world.stop_all().await;
                world.act(ChangeIds).await;
            }
            world.act(Rest).await;
            let mut alarms = world.truth.lock().alarms.clone();
            // By the machine's clock, each simulated message is old.
            alarms.retain(|alarm| alarm.kind != alarms::Kind::OldMessage);
            assert!(alarms.is_empty(), "{kind:?}: {alarms:?}");
        });
        assert!(tally.skipped > 0 && tally.excused_repeats == 0, "{kind:?}: {tally:?}");
    }
}

pub(crate) async fn checkpoints(world: &World) -> Vec<Checkpoint> {
    let inbox = Inbox::new(world.blue[0].clone(), GROUP).unwrap();
    inbox.checkpoints().await.unwrap()
}

async fn count_open(world: &World) -> usize {
    checkpoints(world).await.iter().filter(|row| row.is_open).count()
}

/// Returns the position below which the purges no longer wait.
async fn covered_until(world: &World) -> u64 {
    checkpoints(world).await.first().map_or(0, |row| {
        row.unsurveyed
            .as_ref()
            .map_or(row.next, |left| left.positions.start.min(row.next))
    })
}

#[test]
fn checkpoints_advance_beside_commits_on_a_busy_machine() {
    for (kind, latency) in [Kind::Owned, Kind::Shared]
        .into_iter()
        .flat_map(|kind| [(kind, 100), (kind, 700)])
    {
        let tally = check(Setting { kind, ..PLAIN }, 2, async |world| {
            world.act(Publish).await;
            world.act(Rest).await;
            let backup = world.blue[0].backup();
            world.network.set_latency(latency);
            for restores in [true, false] {
                for _ in 0..2 {
                    world.start(Service::Blue, Checkpointing::On);
                }
                for _ in 0..3 {
                    // After three retentions, purges would stop waiting.
                    let before = covered_until(world).await;
                    for _ in 0..10 {
                        world.act(Publish).await;
                        world.pass(RETENTION * 3 / 10).await;
                    }
                    if covered_until(world).await <= before {
                        return world
                            .truth
                            .lock()
                            .violate("the checkpoint does not advance", (latency, before));
                    }
                }
                if restores {
                    world.restore_to(&backup).await;
                }
            }
            world.network.set_latency(FAST);
        });
        assert_eq!(
            (tally.excused_repeats, tally.excused_losses()),
            (0, 0),
            "{kind:?} at {latency} ms"
        );
    }
}

#[test]
fn short_run_closes_what_a_crash_has_left_open() {
    check(PLAIN, 2, async |world| {
        world.act(Publish).await;
        world.act(Rest).await;
        world.act(Crash).await;
        world.pass(5 * SECOND).await;
        // The second round finds the partition, and the stop comes while the consumer still looks for its anchors.
        world.cluster.lock().reading_time = SECOND / 4;
        world.act(Start).await;
        world.pass(SECOND + SECOND / 5).await;
        world.act(Stop).await;
        assert_eq!(count_open(world).await, 0);
    });
}

/// The rebalance assigns the partition to its previous owner, which stops before its next checkpoint update.
#[test]
fn stop_just_after_a_rebalance_closes_the_checkpoint() {
    check(PLAIN, 4, async |world| {
        world.act(Publish).await;
        world.act(Rest).await;
        world.act(Rebalance).await;
        world.act(Publish).await;
        while !world.cluster.lock().is_drained("billing", 0) {
            world.pass(SECOND / 100).await;
        }
        world.act(Stop).await;
        assert_eq!(count_open(world).await, 0);
    });
}

/// With a server that takes this long for each request, the partitions cannot have their turns one after another.
#[test]
fn many_distant_partitions_start_soon_and_close() {
    const PARTITIONS: usize = 100;
    let setting = Setting {
        partitions: PARTITIONS,
        retention: None,
        ..PLAIN
    };
    let publish = async |world: &mut World| {
        for _ in 0..20 {
            world.act(Publish).await;
        }
    };
    let history = async |seed| {
        let mut world = World::with(setting, Random::new(seed)).await;
        publish(&mut world).await;
        world.act(Rest).await;
        world.stop_all().await;
        world.cluster.lock().reading_time = SECOND / 4;
        for ending in [Stop, Crash, Stop] {
            publish(&mut world).await;
            let (began, runs) = (Instant::now(), world.truth.lock().runs());
            world.act(Start).await;
            while world.truth.lock().runs() == runs {
                world.pass(SECOND / 100).await;
            }
            let first = began.elapsed();
            while !(0..PARTITIONS).all(|partition| world.cluster.lock().is_drained("billing", partition)) {
                world.pass(SECOND / 100).await;
            }
            world.act(ending).await;
            let open = count_open(&world).await;
            println!(
                "the first message after {first:?}, all after {:?}; {open} are open after a {ending:?}",
                began.elapsed()
            );
            assert!(first < 3 * SECOND && (ending == Crash || open == 0));
            // The session of a crashed member ends.
            world.pass(5 * SECOND).await;
        }
    };
    for seed in seeds_or(3) {
        simulate(seed, history(seed));
    }
}
