//! A checkpoint also speaks of the messages of other shards, which matters once these move to its own.

use inbox_core::ErrorKind;
use inbox_core::for_consumers::CheckpointTable;
use inbox_test_support::{Random, warnings};
use tokio::time::sleep;

use crate::script::STARTUP;
use crate::{KINDS, Kind, SECOND, World, seeds};

/// Purges all records, moves each message to the next shard, and replays the log. Returns how many were skipped.
async fn replay_in_other_shards(world: &mut World) -> u64 {
    world.purge().await;
    world.shard_shift += 1;
    world.move_to(0);
    world.run().await.skipped
}

/// Processes messages, purges all records, and restores a shard so that it cannot read its gap again.
pub(super) async fn lose_for_good(world: &mut World, shard: usize, count: usize) {
    world.run().await;
    let backup = world.inboxes[shard].store().backup();
    world.bill(count).await;
    world.purge().await;
    world.inboxes[shard].store().restore_dump(&backup);
    world.inboxes[shard].store().expire_all_records();
}

/// Each message that has no effect must get one, and each other one must be skipped.
async fn assert_repaired_in_other_shards(world: &mut World) {
    let finished = world.tally()[1] as u64;
    assert_eq!(
        (replay_in_other_shards(world).await, world.tally()),
        (finished, [0, world.published, 0])
    );
}

#[tokio::test(start_paused = true)]
async fn only_finished_messages_are_skipped_after_they_have_moved_to_another_shard() {
    for (kind, left_out) in KINDS.into_iter().flat_map(|kind| [(kind, 1), (kind, 30)]) {
        let mut world = World::with_shards(kind, 3);
        world.leave_out(left_out);
        world.bill(10).await;
        world.leave_out(left_out);
        world.bill_without_checkpoints(10).await;
        world.bill(10).await;
        let skipped = replay_in_other_shards(&mut world).await;
        assert_eq!((skipped, world.tally()), (30, [0, 30 + 2 * left_out, 0]));
    }
}

#[tokio::test(start_paused = true)]
async fn each_message_has_one_effect_after_any_history_and_a_move_to_another_shard() {
    for (kind, seed) in seeds().flat_map(|seed| KINDS.map(|kind| (kind, seed))) {
        let (mut world, random) = (World::with_shards(kind, 2), Random::new(seed));
        let mut story = Vec::new();
        for _ in 0..10 {
            let (action, count) = (random.below(9), 1 + random.below(6) as usize);
            let shard = random.below(u32::try_from(world.inboxes.len()).unwrap()) as usize;
            story.push((action, count, shard));
            act(&mut world, action, count, shard).await;
        }
        world.run().await;
        replay_in_other_shards(&mut world).await;
        assert_eq!(
            world.tally(),
            [0, world.published, 0],
            "{kind:?}, seed {seed}: {story:?}"
        );
    }
}

pub(super) async fn act(world: &mut World, action: u32, count: usize, shard: usize) {
    match action {
        0 => return world.leave_out(count),
        1 => return world.bill_without_checkpoints(count).await,
        2 => return world.bill_and_crash(count).await,
        3 => world.publish(count),
        4 => lose_for_good(world, shard, count).await,
        5 => {
            world.run().await;
            let backup = world.inboxes[shard].store().backup();
            world.bill(count).await;
            world.inboxes[shard].store().restore_dump(&backup);
        }
        _ => {
            // The records of messages that move would have to be copied.
            world.run().await;
            world.purge().await;
            match action {
                6 => world.shard_shift += 1,
                7 => world.add_shard(),
                _ => world.move_to(0),
            }
        }
    }
    world.run().await;
}

#[tokio::test(start_paused = true)]
async fn messages_that_a_shard_has_lost_for_good_run_in_another_one_and_no_others_do() {
    for (kind, count) in KINDS.into_iter().zip([40, 6_000]) {
        let mut world = World::with_shards(kind, 3);
        lose_for_good(&mut world, 0, count).await;
        assert!(world.tally()[0] > count / 5);
        assert!(world.surveyed().await.unchecked > 0);
        assert_repaired_in_other_shards(&mut world).await;
        assert!(world.inbox().checkpoints().await.unwrap()[0].left_out.is_empty());
        assert_repaired_in_other_shards(&mut world).await;
    }
}

#[tokio::test(start_paused = true)]
async fn lost_messages_run_although_their_shard_is_removed() {
    let mut world = World::with_shards(Kind::Owned, 2);
    lose_for_good(&mut world, 0, 40).await;
    world.surveyed().await;
    world.inboxes.remove(0);
    assert_repaired_in_other_shards(&mut world).await;
}

#[tokio::test(start_paused = true)]
async fn messages_that_a_restore_without_checkpoints_has_lost_run_in_another_shard() {
    for kind in KINDS {
        let mut world = World::with_shards(kind, 3);
        world.bill(10).await;
        let backup = world.database().backup();
        world.bill(40).await;
        world.database().restore_without_checkpoints(&backup);
        assert_eq!(world.run().await.unchecked, 1);
        assert_repaired_in_other_shards(&mut world).await;
    }
}

/// The other backup is from before the lost messages, or from after them.
#[tokio::test(start_paused = true)]
async fn later_restore_of_another_shard_does_not_hide_the_lost_messages() {
    for (kind, is_earlier) in KINDS.into_iter().flat_map(|kind| [(kind, true), (kind, false)]) {
        let mut world = World::with_shards(kind, 2);
        world.run().await;
        let other = world.inboxes[1].store().clone();
        let earlier = other.backup();
        lose_for_good(&mut world, 0, 40).await;
        let backup = if is_earlier { earlier } else { other.backup() };
        world.run().await;
        other.restore_dump(&backup);
        world.run().await;
        assert_repaired_in_other_shards(&mut world).await;
    }
}

#[tokio::test(start_paused = true)]
async fn survey_waits_for_a_shard_that_is_down() {
    let mut world = World::with_shards(Kind::Owned, 2);
    lose_for_good(&mut world, 0, 40).await;
    world.inboxes[1].store().quirks.lock().refusal = Some(ErrorKind::Unavailable);
    let process = world.start();
    assert!(
        !warnings("code=checkpoint_backfill_failed", sleep(10 * SECOND))
            .await
            .is_empty()
    );
    assert!(world.inbox().checkpoints().await.unwrap()[0].unsurveyed.is_some());
    process.crash().await;

    world.inboxes[1].store().quirks.lock().refusal = None;
    world.surveyed().await;
    assert_repaired_in_other_shards(&mut world).await;
}

#[tokio::test(start_paused = true)]
async fn survey_does_not_wait_for_a_shard_without_checkpoints() {
    let mut world = World::with_shards(Kind::Owned, 2);
    lose_for_good(&mut world, 0, 40).await;
    world.inboxes[1].store().quirks.lock().refusal = Some(ErrorKind::Denied);
    world.run().await;
    assert_eq!(world.inbox().checkpoints().await.unwrap()[0].unsurveyed, None);
}

#[tokio::test(start_paused = true)]
async fn survey_ends_although_another_process_has_its_own_name_for_the_run() {
    let mut world = World::with_shards(Kind::Shared, 2);
    lose_for_good(&mut world, 0, 1_000).await;
    let rename = async {
        sleep(STARTUP).await;
        let other = &world.inboxes[1];
        let mut table = CheckpointTable::read(other.store(), other.group()).await.unwrap();
        let mut checkpoint = table.checkpoints().unwrap().remove(0);
        checkpoint.tenure = "after a reset".into();
        assert!(checkpoint.is_open);
        let is_written = table.write(&checkpoint).await.unwrap();
        assert!(is_written);
        sleep(10 * SECOND).await;
        assert!(world.inbox().checkpoints().await.unwrap()[0].unsurveyed.is_some());
    };
    tokio::join!(world.surveyed(), rename);
    assert_repaired_in_other_shards(&mut world).await;
}

#[tokio::test(start_paused = true)]
async fn new_shard_skips_what_the_others_have_finished_before_it() {
    for (kind, shards) in KINDS.into_iter().zip([1, 2]) {
        let mut world = World::with_shards(kind, shards);
        world.bill(30).await;
        world.leave_out(5);
        world.bill(30).await;
        world.purge().await;
        sleep(3_600 * SECOND).await;
        world.add_shard();
        world.bill(10).await;
        assert_repaired_in_other_shards(&mut world).await;
    }
}

#[tokio::test(start_paused = true)]
async fn shard_that_has_lost_everything_does_not_pass_for_a_new_one() {
    let mut world = World::new(Kind::Owned);
    world.bill(30).await;
    world.purge().await;
    world.add_shard();
    world.bill(30).await;
    world.inboxes[1].store().restore_dump(&world.empty_backup());
    assert!(world.tally()[0] > 0);
    world.run().await;
    world.move_to(0);
    world.run().await;
    assert_eq!(world.tally(), [0, 60, 0]);
}

#[tokio::test(start_paused = true)]
async fn restored_shard_at_the_place_of_a_new_one_does_not_pass_for_that() {
    let mut world = World::with_shards(Kind::Owned, 2);
    lose_for_good(&mut world, 1, 40).await;
    world.insert_shard(0);
    world.run().await;
    let covered = world.inboxes[2].checkpoints().await.unwrap().remove(0).finished;
    assert!(covered.iter().flatten().count() < 40, "{covered:?}");
}

#[tokio::test(start_paused = true)]
async fn last_message_of_another_shard_is_recognized_far_before_the_end_of_the_log() {
    for kind in KINDS {
        let mut world = World::with_shards(kind, 2);
        world.publish(1);
        // The subscription gets nothing of the rest.
        if kind == Kind::Owned {
            world.append_markers(11_999);
        } else {
            world.set_filter("0");
            world.append((1..12_000).map(|number| 10 * number + 1));
        }
        world.run().await;
        assert_eq!((replay_in_other_shards(&mut world).await, world.tally()[2]), (1, 0));
    }
}
