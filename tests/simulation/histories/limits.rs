//! Histories in which checkpoints fail to help, but do no more harm than [`Checkpointing::Off`].
//!
//! Each history pins one excuse. Its neighbors each lack one condition of that excuse, and must get no exception.
//!
//! [`Checkpointing::Off`]: inbox_consumer::Checkpointing::Off

use std::cell::OnceCell;
use std::collections::BTreeSet;

use inbox_simulation::actions::Action::{Compact, FailOver, MoveShards, Purge, Replay, Rest, Start};
use inbox_simulation::broker::Entry;
use inbox_simulation::database::Backup;
use inbox_simulation::excuses::{self, Excuse};
use inbox_simulation::setting::{REST, RETENTION, Random, SECOND, Setting};
use inbox_simulation::truth::{Facts, Service};
use inbox_simulation::world::World;

use crate::evidence::{OWNED, SHARED, process, publish, truncate_log, wait_until};
use crate::scripts::check;
use crate::simulate;

/// What an excuse does in one history.
#[derive(Debug, PartialEq, Eq)]
struct Outcome {
    /// The messages that the excuse would cover, whether or not the consumer needs it.
    excusable: usize,
    /// The excusable messages that really were lost or repeated.
    harmed: usize,
}

/// Counts the effects of each message in the database.
fn effects(world: &World) -> Vec<usize> {
    let facts = world.truth.lock();
    let count = |entry: &Entry| {
        // After a move between shards, both shards list the same effect.
        let effects = facts.done(Service::Blue, entry.id()).flat_map(|done| &done.effects);
        effects.map(|effect| effect.run).collect::<BTreeSet<_>>().len()
    };
    facts.entries.iter().map(count).collect()
}

/// Returns the excuse that the checker would give if the entry stayed lost, or ran again.
fn excuse_for(facts: &Facts, entry: Entry) -> Option<Excuse> {
    if let Some(done) = facts.done(Service::Blue, entry.id()).next() {
        return excuses::for_repeat(facts, Service::Blue, entry, entry.id(), done, true);
    }
    let loss = facts.losses.get(&(Service::Blue, entry.id()))?;
    excuses::for_loss(facts, entry, *loss, true).map(|(excuse, _)| excuse)
}

fn excusable_serials(facts: &Facts, excuse: Excuse) -> Vec<usize> {
    let excusable = facts
        .entries
        .iter()
        .filter(|entry| excuse_for(facts, **entry) == Some(excuse));
    excusable.map(|entry| entry.serial).collect()
}

/// Gives the consumers time for a repair. A full rest can outlast the retention, and another excuse would then apply.
async fn effects_after_repair(world: &mut World) -> Vec<usize> {
    world.ensure_process();
    world.pass(REST).await;
    effects(world)
}

/// A rewind shows whether a checkpoint lets a message repeat, or keeps an operator from recovering a lost message.
async fn effects_after_rewind(world: &mut World) -> Vec<usize> {
    world.act(Replay).await;
    world.act(Rest).await;
    effects(world)
}

/// Runs a history with and without checkpoints. With checkpoints, the history must pass the checker, and each message
/// must have exactly one effect, or as many as without checkpoints.
fn compare(setting: Setting, excuse: Excuse, history: impl AsyncFn(&mut World) + Copy) -> Outcome {
    compare_with_seed(0, setting, excuse, history)
}

fn compare_with_seed(seed: u64, setting: Setting, excuse: Excuse, history: impl AsyncFn(&mut World) + Copy) -> Outcome {
    let baseline = simulate(seed, async {
        let mut world = World::with(setting, Random::new(seed)).await;
        world.has_checkpoints = false;
        world.truth.lock().judges_effects = false;
        history(&mut world).await;
        let effects = [
            effects_after_repair(&mut world).await,
            effects_after_rewind(&mut world).await,
        ];
        let verdict = world.truth.lock().take_verdict();
        assert!(verdict.violation.is_none(), "without checkpoints: {verdict}");
        effects
    });

    let measured = OnceCell::new();
    let measure = async |world: &mut World| {
        history(world).await;
        let excusable = excusable_serials(&world.truth.lock(), excuse);
        let repaired = effects_after_repair(world).await;
        // The rewind recovers the lost messages, so the checker must judge them now.
        world.truth.lock().check_losses(Service::Blue, |_| true);
        let effects = [repaired, effects_after_rewind(world).await];
        measured.set((excusable, effects)).unwrap();
    };
    let verdict = simulate(seed, async {
        World::with(setting, Random::new(seed)).await.follow(measure).await
    });
    assert!(verdict.violation.is_none(), "{verdict}");

    let (excusable, effects) = measured.into_inner().unwrap();
    println!("effects with checkpoints: {effects:?}\nwithout: {baseline:?}");
    for (with, without) in effects.iter().zip(&baseline) {
        assert_eq!(with.len(), without.len());
        assert!(
            with.iter()
                .zip(without)
                .all(|(with, without)| *with == 1 || with == without)
        );
    }
    let is_harmed = |serial: &&usize| effects.iter().any(|counts| counts[**serial] != 1);
    let harmed = excusable.iter().filter(is_harmed).count();
    assert_eq!(verdict.tally.excused_by(excuse) > 0, harmed > 0, "{:?}", verdict.tally);
    Outcome {
        excusable: excusable.len(),
        harmed,
    }
}

const NO_EXCEPTION: Outcome = Outcome {
    excusable: 0,
    harmed: 0,
};

/// The history of seed 91003343, and its neighbors.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Disk {
    RevertedUnderConsumers,
    ConsumersStopped,
    MessageBeforeBackup,
    FormerLogNoLonger,
}

const MESSAGES_ON_FIRST_DISK: usize = 5;
const REUSED_OFFSETS: usize = 3;

fn revert_disk_and_restore(variant: Disk, seed: u64) -> Outcome {
    compare_with_seed(seed, OWNED, Excuse::DiskReplaced, async |world| {
        process(world, 0, MESSAGES_ON_FIRST_DISK).await;
        world.stop_all().await;
        world.swap_volume(SECOND);
        world.act(Rest).await;
        let reused = if variant == Disk::FormerLogNoLonger {
            0
        } else {
            REUSED_OFFSETS
        };
        process(world, 0, MESSAGES_ON_FIRST_DISK + reused).await;
        if variant == Disk::ConsumersStopped {
            world.stop_all().await;
        }
        // A new process takes the partition while the former owner's fetches are still backing off.
        world.cluster.lock().stall_clients();
        world.swap_volume(SECOND);
        world.act(Start).await;
        world.pass(REST).await;
        world.cluster.lock().resume_clients();
        world.act(Rest).await;
        if variant == Disk::MessageBeforeBackup {
            process(world, 0, 1).await;
        }
        world.stop_all().await;
        let backup = world.blue[0].backup();
        process(world, 0, 2 * REUSED_OFFSETS).await;
        world.restore_to(&backup).await;
    })
}

#[test]
fn restore_after_a_reverted_disk_loses_no_more_than_without_checkpoints() {
    // The messages beyond the end of the former log get no exception.
    let expected = Outcome {
        excusable: REUSED_OFFSETS,
        harmed: REUSED_OFFSETS,
    };
    // The harm depends on a race, which the requests' random delays decide.
    let mut outcomes = (0..10).map(|seed| revert_disk_and_restore(Disk::RevertedUnderConsumers, seed));
    assert_eq!(outcomes.find(|outcome| outcome.harmed > 0), Some(expected));
}

#[test]
fn other_restores_after_a_reverted_disk_get_no_exception() {
    for variant in [
        Disk::ConsumersStopped,
        Disk::MessageBeforeBackup,
        Disk::FormerLogNoLonger,
    ] {
        assert_eq!(revert_disk_and_restore(variant, 0), NO_EXCEPTION, "{variant:?}");
    }
}

/// The history of seed 91018117, and its neighbors.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Failovers {
    Twice,
    ThenRestore,
    ReplicaHasCheckpoint,
    NothingInFlight,
}

const IN_FLIGHT: usize = 3;

async fn fail_over(world: &mut World, replica: Backup) {
    world.backups = vec![vec![replica]];
    world.act(FailOver).await;
}

fn lose_commits_twice(variant: Failovers) -> Outcome {
    // With a retention, the consumer knows that no purge can explain a missing record.
    let setting = Setting {
        retention: Some(10 * RETENTION),
        ..SHARED
    };
    compare(setting, Excuse::SecondRestore, async |world| {
        let mut replica = world.blue[0].backup();
        world.act(Rest).await;
        if variant == Failovers::ReplicaHasCheckpoint {
            replica = world.blue[0].backup();
        }
        // The first failover loses these messages, which causes the error.
        process(world, 0, 5).await;
        if variant != Failovers::NothingInFlight {
            // A crash leaves these messages delivered but unacked, until the broker delivers again.
            let runs = world.truth.lock().runs();
            publish(world, 0, IN_FLIGHT);
            wait_until(world, |world| world.truth.lock().runs() > runs).await;
            world.crash_all().await;
        }
        world.cluster.lock().quirks.delivers_nothing = true;
        world.ensure_process();
        world.pass(SECOND).await;
        fail_over(world, replica).await;
        world.pass(REST / 2).await;
        let second_replica = world.blue[0].backup();
        world.cluster.lock().quirks.delivers_nothing = false;
        publish(world, 0, 2);
        wait_until(world, |world| world.cluster.lock().is_drained("billing", 0)).await;
        if variant == Failovers::ThenRestore {
            world.restore_to(&second_replica).await;
        } else {
            fail_over(world, second_replica).await;
        }
    })
}

#[test]
fn second_failover_loses_no_more_than_without_checkpoints() {
    for variant in [Failovers::Twice, Failovers::ThenRestore] {
        // The messages that were published between the failovers get no exception.
        let expected = Outcome {
            excusable: IN_FLIGHT,
            harmed: IN_FLIGHT,
        };
        assert_eq!(lose_commits_twice(variant), expected, "{variant:?}");
    }
}

#[test]
fn other_second_failovers_get_no_exception() {
    for variant in [Failovers::ReplicaHasCheckpoint, Failovers::NothingInFlight] {
        assert_eq!(lose_commits_twice(variant), NO_EXCEPTION, "{variant:?}");
    }
}

/// The history of seed 91009331, and its neighbors.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Deletion {
    JustFinishedOutOfOrder,
    FinishedEarlier,
    NewestMessage,
    BeforeThePurge,
}

const PURGED: usize = 20;

async fn purge(world: &mut World) {
    world.pass(2 * RETENTION).await;
    world.act(Purge).await;
}

fn delete_an_anchor(variant: Deletion) -> Outcome {
    compare(SHARED, Excuse::AnchorDeleted, async |world| {
        process(world, 0, PURGED).await;
        if variant != Deletion::BeforeThePurge {
            purge(world).await;
        }
        // The first ack is lost, so this message finishes only when the broker redelivers it.
        world.cluster.lock().quirks.drops_acks = true;
        let late = publish(world, 0, 1);
        world.pass(SECOND / 4).await;
        world.cluster.lock().quirks.drops_acks = false;
        if variant != Deletion::NewestMessage {
            // So many later acks push the purged messages' anchors out of the checkpoint.
            publish(world, 0, 100);
        }
        wait_until(world, |world| world.cluster.lock().is_drained("billing", 0)).await;
        if variant == Deletion::FinishedEarlier {
            world.pass(2 * SECOND).await;
        }
        let deleted = world.cluster.lock().logs()[0].delete(late.position);
        world
            .truth
            .lock()
            .acted_at(Compact, 0, late.position, Vec::from_iter(deleted));
        world.act(Rest).await;
        if variant == Deletion::BeforeThePurge {
            purge(world).await;
        }
    })
}

#[test]
fn replay_after_a_deleted_anchor_repeats_no_more_than_without_checkpoints() {
    let outcome = delete_an_anchor(Deletion::JustFinishedOutOfOrder);
    assert_eq!(outcome.excusable, PURGED);
    assert!(outcome.harmed > 0);
}

#[test]
fn other_deleted_messages_get_no_exception() {
    for variant in [
        Deletion::FinishedEarlier,
        Deletion::NewestMessage,
        Deletion::BeforeThePurge,
    ] {
        assert_eq!(delete_an_anchor(variant), NO_EXCEPTION, "{variant:?}");
    }
}

/// The history of seed 94003469, and its neighbors.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Resharding {
    ShardHasNoCheckpoint,
    BothHaveCheckpoints,
    BeforeThePurge,
}

fn reshard_after_rename(variant: Resharding) -> Outcome {
    let setting = Setting { shards: 2, ..OWNED };
    compare(setting, Excuse::MovedWithoutCheckpoint, async |world| {
        process(world, 0, PURGED).await;
        if variant != Resharding::BeforeThePurge {
            purge(world).await;
        }
        world.stop_all().await;
        world.subscription = "renamed".into();
        world.cluster.lock().move_to("renamed", 0, PURGED as u64);
        if variant != Resharding::BothHaveCheckpoints {
            world.blue[0].quirks.lock().failing_swaps = u32::MAX;
        }
        world.ensure_process();
        world.pass(2 * SECOND).await;
        world.act(MoveShards).await;
        world.blue[0].quirks.lock().failing_swaps = 0;
        if variant == Resharding::BeforeThePurge {
            world.act(Rest).await;
            purge(world).await;
        }
    })
}

#[test]
fn replay_after_resharding_without_a_checkpoint_repeats_no_more_than_without_checkpoints() {
    let expected = Outcome {
        excusable: PURGED,
        harmed: PURGED,
    };
    assert_eq!(reshard_after_rename(Resharding::ShardHasNoCheckpoint), expected);
}

#[test]
fn other_reshardings_get_no_exception() {
    for variant in [Resharding::BothHaveCheckpoints, Resharding::BeforeThePurge] {
        assert_eq!(reshard_after_rename(variant), NO_EXCEPTION, "{variant:?}");
    }
}

#[test]
fn lost_copy_is_reported_at_its_own_position_if_the_original_is_gone() {
    let tally = check(OWNED, 1, async |world| {
        process(world, 0, 1).await;
        let first_backup = world.blue[0].backup();
        process(world, 0, 5).await;
        let original = process(world, 0, 1).await;
        world.restore_to(&first_backup).await;
        truncate_log(world, 1);
        process(world, 0, 1).await;

        let second_backup = world.blue[0].backup();
        let serial = world.truth.lock().entries.len();
        let copy = world.cluster.lock().append(serial, original.order, 0, world.now());
        world.truth.lock().published(copy);
        process(world, 0, 1).await;
        world.restore_to(&second_backup).await;
        // The truncation looks like an offset reset, so the consumer warns instead of rerunning the copy.
        truncate_log(world, copy.position + 1);
    });
    assert_eq!(tally.repaired, 0);
    assert_eq!(tally.excused_by(Excuse::SubscriptionChanged), 1, "{tally:?}");
}
