//! Without a `shard_version`, messages may have moved at any start.

use std::collections::HashSet;

use inbox_consumer::Checkpointing;
use inbox_core::ErrorKind;
use inbox_simulation::by_hand::id;
use inbox_test_support::{Random, events};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tracing::Level;

use crate::doubts::UNACCOUNTED;
use crate::resharding::{Change, just_restored, replay, reshard};
use crate::{KINDS, Kind, SECOND, World, seeds};

fn unversioned(kind: Kind, shards: usize) -> World {
    let mut world = World::with_shards(kind, shards);
    world.shard_version = None;
    world
}

/// The first shard has lost its part of 40 messages, and the other one has purged the records of the rest.
async fn restored_after_a_purge(kind: Kind) -> World {
    let mut world = unversioned(kind, 2);
    world.run().await;
    let backup = world.database().backup();
    world.bill(40).await;
    world.purge().await;
    world.database().restore_dump(&backup);
    world
}

#[tokio::test(start_paused = true)]
async fn restored_shard_catches_up_by_itself_while_the_others_have_their_records() {
    for kind in KINDS {
        let mut world = just_restored(kind).await;
        world.shard_version = None;
        assert_eq!((world.run().await.unchecked, world.tally()), (0, [0, 60, 0]));
        world.purge().await;
        replay(&world).await;
        assert_eq!(world.tally(), [0, 60, 0]);
    }
}

#[tokio::test(start_paused = true)]
async fn after_a_purge_the_report_says_how_a_version_repairs_the_loss() {
    for kind in KINDS {
        let mut world = restored_after_a_purge(kind).await;
        let reports = events(Level::ERROR, "code=possible_loss_*", async {
            _ = world.surveyed().await;
        })
        .await;
        assert!(
            reports.len() == 1 && reports[0]["reason"].contains("shard_version(0)"),
            "{reports:?}"
        );
        world.shard_version = Some(0);
        replay(&world).await;
        assert_eq!(world.tally(), [0, 40, 0]);
    }
}

#[tokio::test(start_paused = true)]
async fn message_that_its_former_shard_has_purged_does_not_pass_for_a_lost_or_new_one() {
    for (kind, is_replay) in KINDS.into_iter().flat_map(|kind| [(kind, true), (kind, false)]) {
        let mut world = restored_after_a_purge(kind).await;
        let before = world.tally();
        reshard(&mut world, Change::UnversionedFunction);
        if is_replay {
            world.checkpointing = Checkpointing::StopAtLoss;
            world.move_to(0);
            let ended = tokio::time::timeout(60 * SECOND, world.start().task).await;
            assert!(ended.unwrap().unwrap().is_err());
        } else {
            assert!(world.run().await.unchecked > 0);
        }
        assert_eq!(world.tally(), before, "{kind:?}, {is_replay}");
    }
}

#[tokio::test(start_paused = true)]
async fn shard_that_is_down_after_a_crash_does_not_hold_the_others_up() {
    let mut world = unversioned(Kind::Owned, 2);
    world.bill(10).await;
    world.bill_and_crash(10).await;
    world.inboxes[1].store().quirks.lock().refusal = Some(ErrorKind::Unavailable);
    world.publish(8);
    let process = world.start();
    sleep(10 * SECOND).await;
    assert!(world.tally()[1] > 20);
    world.inboxes[1].store().quirks.lock().refusal = None;
    world.settled().await;
    assert_eq!((process.stop().await.unchecked, world.tally()), (0, [0, 28, 0]));
}

#[tokio::test(start_paused = true)]
async fn shard_without_messages_can_confirm_those_of_a_busy_one() {
    let world = unversioned(Kind::Owned, 2);
    let is_for_second = |number: &usize| id(*number).as_bytes()[0] % 2 == 1;
    world.append((0..100_000).filter(is_for_second));
    let process = world.start();
    sleep(4 * SECOND).await;
    process.crash().await;
    assert!(!world.is_drained());
    assert!(world.inbox().checkpoints().await.unwrap()[0].covers(10));
}

#[tokio::test(start_paused = true)]
async fn replay_stops_where_the_shards_disagree_and_continues_with_a_version() {
    for kind in KINDS {
        let mut world = restored_after_a_purge(kind).await;
        world.move_to(0);
        let error = world.consume(&CancellationToken::new()).await.unwrap_err();
        assert!(error.to_string().contains("shard_version(0)"), "{error}");
        world.shard_version = Some(0);
        world.run().await;
        assert_eq!(world.tally(), [0, 40, 0]);
    }
}

#[tokio::test(start_paused = true)]
async fn backup_does_not_cover_what_another_shard_has_left_out_and_a_replay_has_repaired_here() {
    for kind in KINDS {
        let mut world = unversioned(kind, 2);
        world.run().await;
        let first = world.database().backup();
        world.bill(40).await;
        world.database().restore_dump(&first);
        world.database().delete_all_records();
        let second = world.inboxes[1].store().backup();
        world.surveyed().await;
        reshard(&mut world, Change::UnversionedFunction);
        replay(&world).await;
        world.inboxes[1].store().restore_dump(&second);
        assert!(world.tally()[0] > 0);
        replay(&world).await;
        assert_eq!(world.tally(), [0, 40, 0], "{kind:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn covered_message_that_only_its_record_confirms_is_skipped_before_a_purge_can_delete_that() {
    let mut world = just_restored(Kind::Owned).await;
    world.shard_version = None;
    let finished = world.tally()[1] as u64;
    world.move_to(0);
    assert_eq!((world.run().await.skipped, world.tally()), (finished, [0, 60, 0]));
}

#[tokio::test(start_paused = true)]
async fn careful_consumer_runs_nothing_before_it_has_heard_all_shards() {
    for (kind, is_log) in KINDS.into_iter().flat_map(|kind| [(kind, true), (kind, false)]) {
        let mut world = restored_after_a_purge(kind).await;
        let before = world.tally();
        reshard(&mut world, Change::UnversionedFunction);
        world.checkpointing = Checkpointing::StopAtLoss;
        world.move_to(0);
        world.broker.lock().quirks.read_refusal = is_log.then_some(ErrorKind::Unavailable);
        world.inboxes[1].store().quirks.lock().refusal = (!is_log).then_some(ErrorKind::Unavailable);
        let _ = tokio::time::timeout(30 * SECOND, world.consume(&CancellationToken::new())).await;
        assert_eq!(world.tally(), before, "{kind:?}, {is_log}");
    }
}

/// A last replay leaves no message without an effect. A repetition takes a purge after a restored backup and a move, and must be
/// announced.
#[tokio::test(start_paused = true)]
async fn nothing_is_skipped_wrongly_after_any_crashes_purges_restores_and_moves() {
    for (kind, seed) in seeds().flat_map(|seed| KINDS.map(|kind| (kind, seed))) {
        let random = Random::new(seed);
        let mut world = unversioned(kind, 2 + random.below(2) as usize);
        let (mut story, mut excused) = (Vec::new(), HashSet::new());
        let doubts = events(Level::WARN, UNACCOUNTED, async {
            for _ in 0..3 {
                world.bill(random.below(10) as usize).await;
                let database = world.inboxes[random.below(2) as usize].store().clone();
                let (backup, first) = (database.backup(), world.published);
                world.bill_and_crash(random.below(5) as usize).await;
                world.bill(random.below(10) as usize).await;
                let [purges, restores, moves, replays] = [3, 2, 2, 3].map(|odds| random.below(odds) == 0);
                story.push([purges, restores, moves, replays]);
                if purges {
                    world.purge().await;
                }
                if restores {
                    database.restore_dump(&backup);
                    excused.extend((first..world.published).filter(|_| purges));
                }
                if moves {
                    reshard(&mut world, Change::UnversionedFunction);
                }
                if replays {
                    replay(&world).await;
                }
            }
            replay(&world).await;
        })
        .await;
        for (id, effects) in world.effects() {
            let may_repeat = excused.contains(&id[1..].parse().unwrap()) && world.shard_shift > 0 && !doubts.is_empty();
            assert!(
                effects == 1 || (effects == 2 && may_repeat),
                "{id} has {effects} effects; {kind:?}, seed {seed}: {story:?}"
            );
        }
    }
}
