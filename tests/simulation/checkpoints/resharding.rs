//! Messages move to other shards, although these have not caught up.

use inbox_consumer::Checkpointing;
use inbox_core::{ErrorKind, Inbox};
use inbox_simulation::by_hand::id;
use inbox_test_support::{Random, events, warnings};
use tokio::time::sleep;
use tracing::Level;

use crate::shards::{act, lose_for_good};
use crate::{KINDS, Kind, SECOND, World, seeds};

const MISSED_MOVE: &str = "code=shard_missed_resharding";

#[derive(Debug, Clone, Copy)]
pub(super) enum Change {
    Function,
    /// The program has no `shard_version`.
    UnversionedFunction,
    NewLastShard,
    NewFirstShard,
}

const CHANGES: [Change; 4] = [
    Change::Function,
    Change::UnversionedFunction,
    Change::NewLastShard,
    Change::NewFirstShard,
];

fn cases() -> impl Iterator<Item = (Kind, Change)> {
    KINDS.into_iter().flat_map(|kind| CHANGES.map(|change| (kind, change)))
}

/// Changes the shards, and copies the records of messages, as the guide asks.
pub(super) fn reshard(world: &mut World, change: Change) {
    match change {
        Change::Function => {
            world.shard_shift += 1;
            world.shard_version = u32::try_from(world.shard_shift).ok();
        }
        Change::UnversionedFunction => {
            world.shard_shift += 1;
            world.shard_version = None;
        }
        Change::NewLastShard => world.add_shard(),
        Change::NewFirstShard => world.insert_shard(0),
    }
    let databases = || world.inboxes.iter().map(Inbox::store);
    for id in (0..world.published).map(id) {
        if let Some(time) = databases().rev().find_map(|database| database.record_time(id)) {
            databases().for_each(|database| database.put_record(id, time));
        }
    }
}

pub(super) async fn replay(world: &World) {
    world.move_to(0);
    world.run().await;
}

/// The records of 20 messages are purged, and the first shard has lost its part of 40 more.
pub(super) async fn just_restored(kind: Kind) -> World {
    let mut world = World::with_shards(kind, 2);
    world.bill(20).await;
    world.purge().await;
    world.run().await;
    let backup = world.database().backup();
    world.bill(40).await;
    world.database().restore_dump(&backup);
    assert!(world.tally()[0] > 10);
    world
}

#[tokio::test(start_paused = true)]
async fn replay_processes_what_a_shard_has_lost_just_before_the_move() {
    for (kind, change) in cases() {
        let mut world = just_restored(kind).await;
        reshard(&mut world, change);
        replay(&world).await;
        assert_eq!(world.tally(), [0, 60, 0], "{kind:?}, {change:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn loss_before_the_move_is_reported_and_a_replay_after_the_next_purge_repairs_it() {
    for (kind, change) in cases() {
        let mut world = just_restored(kind).await;
        reshard(&mut world, change);
        let counts = world.surveyed().await;
        assert!(counts.reread == 0 && counts.unchecked > 0, "{counts:?}");
        world.purge().await;
        replay(&world).await;
        assert_eq!(world.tally(), [0, 60, 0], "{kind:?}, {change:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn crash_at_any_time_of_the_first_start_changes_nothing() {
    for (kind, change) in cases() {
        for milliseconds in seeds().map(|seed| 5 * Random::new(seed).below(60)) {
            let mut world = just_restored(kind).await;
            reshard(&mut world, change);
            let process = world.start();
            sleep(milliseconds * SECOND / 1_000).await;
            process.crash().await;
            replay(&world).await;
            assert_eq!(world.tally(), [0, 60, 0], "{kind:?}, {change:?}, {milliseconds} ms");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn shard_without_its_checkpoints_or_with_newer_ones_confirms_nothing() {
    for ((kind, change), keeps_checkpoints) in cases().flat_map(|case| [(case, true), (case, false)]) {
        let mut world = World::with_shards(kind, 2);
        world.bill(10).await;
        let backup = world.database().backup();
        world.bill(30).await;
        if keeps_checkpoints {
            world.database().restore_without_checkpoints(&backup);
        } else {
            world.database().restore_dump(&world.empty_backup());
        }
        reshard(&mut world, change);
        replay(&world).await;
        assert_eq!(world.tally(), [0, 40, 0], "{kind:?}, {change:?}, {keeps_checkpoints}");
    }
}

#[tokio::test(start_paused = true)]
async fn replay_at_the_first_start_is_skipped_without_a_doubt() {
    for (kind, change) in cases() {
        let mut world = World::with_shards(kind, 2);
        world.checkpointing = Checkpointing::StopAtLoss;
        world.bill(30).await;
        world.purge().await;
        reshard(&mut world, change);
        world.move_to(0);
        assert_eq!((world.bill(10).await.skipped, world.tally()), (30, [0, 40, 0]));
    }
}

#[tokio::test(start_paused = true)]
async fn new_shard_waits_until_it_knows_what_the_others_have_finished() {
    for is_log in [false, true] {
        let mut world = World::new(Kind::Owned);
        world.bill(30).await;
        world.purge().await;
        reshard(&mut world, Change::NewLastShard);
        world.move_to(0);
        world.broker.lock().quirks.read_refusal = is_log.then_some(ErrorKind::Unavailable);
        world.database().quirks.lock().refusal = (!is_log).then_some(ErrorKind::Unavailable);
        let process = world.start();
        assert!(
            !warnings("code=checkpoint_update_failed", sleep(10 * SECOND))
                .await
                .is_empty()
        );
        world.broker.lock().quirks.read_refusal = None;
        world.database().quirks.lock().refusal = None;
        world.settled().await;
        assert_eq!((process.stop().await.skipped, world.tally()), (30, [0, 30, 0]));
    }
}

/// Nothing tells the lost messages from those that the other shard has finished and purged.
#[tokio::test(start_paused = true)]
async fn without_records_neither_a_skip_nor_a_rerun_is_guessed() {
    for (kind, change) in cases() {
        let mut world = World::with_shards(kind, 2);
        lose_for_good(&mut world, 0, 40).await;
        let before = world.tally();
        reshard(&mut world, change);
        assert!(world.run().await.unchecked > 0);
        world.checkpointing = Checkpointing::StopAtLoss;
        world.move_to(0);
        let error = world.start().task.await.unwrap().unwrap_err();
        assert!(error.to_string().contains("may have processed"), "{error}");
        assert_eq!(world.tally(), before);
    }
}

#[tokio::test(start_paused = true)]
async fn processes_with_two_versions_work_side_by_side() {
    let mut world = World::with_shards(Kind::Shared, 2);
    let old = world.start();
    world.publish(20);
    world.settled().await;
    world.shard_version = Some(1);
    let new = world.start();
    world.publish(200);
    world.settled().await;
    assert_eq!(old.stop().await.unchecked + new.stop().await.unchecked, 0);
    world.purge().await;
    replay(&world).await;
    assert_eq!(world.tally(), [0, 220, 0]);
}

#[tokio::test(start_paused = true)]
async fn each_message_has_one_effect_after_any_history_a_restore_and_a_move() {
    for (kind, seed) in seeds().flat_map(|seed| KINDS.map(|kind| (kind, seed))) {
        let (mut world, random) = (World::with_shards(kind, 2), Random::new(seed));
        let (mut story, changes) = (
            Vec::new(),
            [Change::Function, Change::NewLastShard, Change::NewFirstShard],
        );
        for _ in 0..3 {
            for _ in 0..3 {
                let (action, count) = (random.below(9), 1 + random.below(6) as usize);
                story.push(format!("action {action} with {count}"));
                act(&mut world, action, count, random.below(2) as usize).await;
            }
            world.run().await;
            let (backup, change) = (world.database().backup(), changes[random.below(3) as usize]);
            story.push(format!("{change:?}"));
            world.bill_and_crash(random.below(5) as usize).await;
            world.bill(random.below(10) as usize).await;
            world.database().restore_dump(&backup);
            reshard(&mut world, change);
        }
        replay(&world).await;
        assert_eq!(
            world.tally(),
            [0, world.published, 0],
            "{kind:?}, seed {seed}: {story:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn shard_that_goes_back_to_before_the_change_is_carried_over_again() {
    for (kind, is_running) in KINDS.into_iter().flat_map(|kind| [(kind, true), (kind, false)]) {
        let mut world = just_restored(kind).await;
        reshard(&mut world, Change::Function);
        let backup = world.inboxes[1].store().backup();
        let mut process = world.start();
        world.settled().await;
        world.inboxes[1].store().fail_over(&backup);
        if is_running {
            world.settled().await;
        } else {
            process.crash().await;
            process = world.start();
        }
        process.stop().await;
        replay(&world).await;
        assert_eq!(world.tally(), [0, 60, 0], "{kind:?}, {is_running}");
    }
}

#[tokio::test(start_paused = true)]
async fn restore_that_undoes_a_move_is_an_error_that_names_the_shard() {
    // The last two backups have no checkpoint.
    let moves = [
        (Change::Function, 1, false),
        (Change::Function, 1, true),
        (Change::NewLastShard, 2, true),
    ];
    for (kind, (change, shard, is_empty)) in KINDS.into_iter().flat_map(|kind| moves.map(|one| (kind, one))) {
        let mut world = World::with_shards(kind, 2);
        world.bill(20).await;
        let backup = if is_empty {
            world.empty_backup()
        } else {
            world.inboxes[shard].store().backup()
        };
        reshard(&mut world, change);
        let run = async || _ = world.run().await;
        assert_eq!(events(Level::ERROR, MISSED_MOVE, run()).await.len(), 0);

        world.inboxes[shard].store().restore_dump(&backup);
        let errors = events(Level::ERROR, MISSED_MOVE, run()).await;
        let names_it = matches!(&errors[..], [one] if one["shard"] == shard.to_string());
        assert!(names_it, "{kind:?}, {change:?}, {is_empty}: {errors:?}");
        assert_eq!(events(Level::ERROR, MISSED_MOVE, run()).await.len(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn restore_without_a_move_is_not_called_one() {
    for (kind, version) in KINDS.into_iter().flat_map(|kind| [(kind, 0), (kind, 3)]) {
        let mut world = World::with_shards(kind, 2);
        world.shard_version = Some(version);
        let empty = world.database().backup();
        let history = async {
            world.bill(20).await;
            world.database().restore_dump(&empty);
            world.run().await;
        };
        assert_eq!(events(Level::ERROR, MISSED_MOVE, history).await.len(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn backlog_is_not_in_doubt_in_a_new_shard() {
    for (kind, change) in cases() {
        let mut world = World::with_shards(kind, 2);
        world.checkpointing = Checkpointing::StopAtLoss;
        world.bill(10).await;
        reshard(&mut world, change);
        sleep(600 * SECOND).await;
        assert_eq!(world.bill(50).await.processed, 50);
    }
}

#[tokio::test(start_paused = true)]
async fn consumer_says_why_it_waits_if_a_shard_takes_no_checkpoint() {
    let mut world = World::new(Kind::Owned);
    world.bill(10).await;
    reshard(&mut world, Change::NewLastShard);
    world.inboxes[1].store().quirks.lock().failing_swaps = u32::MAX;
    world.publish(10);
    let process = world.start();
    assert!(
        !warnings("code=checkpoint_update_failed", sleep(10 * SECOND))
            .await
            .is_empty()
    );
    world.inboxes[1].store().quirks.lock().failing_swaps = 0;
    world.settled().await;
    assert_eq!((process.stop().await.processed, world.tally()), (10, [0, 20, 0]));
}

#[tokio::test(start_paused = true)]
async fn backup_from_before_the_move_does_not_cover_what_a_replay_has_repaired_since() {
    for ((kind, change), is_reported) in cases().flat_map(|case| [(case, true), (case, false)]) {
        let mut world = just_restored(kind).await;
        let other = world.inboxes[1].store().clone();
        reshard(&mut world, change);
        let backup = other.backup();
        if is_reported {
            world.surveyed().await;
        }
        replay(&world).await;
        other.restore_dump(&backup);
        assert!(world.tally()[0] > 0);
        if is_reported {
            assert!(world.run().await.unchecked > 0, "{kind:?}, {change:?}");
        }
        replay(&world).await;
        assert_eq!(world.tally(), [0, 60, 0], "{kind:?}, {change:?}, {is_reported}");
    }
}

#[tokio::test(start_paused = true)]
async fn shard_that_is_removed_together_with_a_move_confirms_nothing() {
    for (kind, change) in KINDS.into_iter().zip([Change::Function, Change::UnversionedFunction]) {
        let mut world = World::with_shards(kind, 2);
        world.run().await;
        let backup = world.database().backup();
        world.bill(40).await;
        world.database().restore_dump(&backup);
        reshard(&mut world, change);
        world.inboxes.remove(0);
        assert_eq!(warnings("code=shard_removed", replay(&world)).await.len(), 1);
        assert_eq!(world.tally(), [0, 40, 0], "{kind:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn messages_whose_acks_were_lost_in_a_crash_before_the_move_are_not_repeated() {
    for (kind, change) in cases() {
        let mut world = World::with_shards(kind, 2);
        world.bill(10).await;
        world.lose_acks_and_crash(8, SECOND / 2).await;
        assert_eq!(world.tally(), [0, 18, 0]);
        world.purge().await;
        reshard(&mut world, change);
        world.broker.lock().quirks.drops_acks = false;
        world.bill(10).await;
        assert_eq!(world.tally(), [0, 28, 0], "{kind:?}, {change:?}");
    }
}
