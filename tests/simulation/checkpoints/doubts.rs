//! Replays that neither a checkpoint nor a record accounts for.

use inbox_consumer::Checkpointing;
use inbox_core::ErrorKind;
use inbox_test_support::{events, warnings};
use tokio::time::{sleep, timeout};
use tracing::Level;

use crate::{KINDS, Kind, RETENTION, SECOND, World};

pub(super) const UNACCOUNTED: &str = "code=replay_in_doubt";

/// Returns the first position of each reported replay.
async fn reported(test: impl Future<Output = ()>) -> Vec<u64> {
    let reports = events(Level::WARN, UNACCOUNTED, test).await;
    reports.iter().map(|one| one["position"].parse().unwrap()).collect()
}

/// The records of the first 40 messages are purged before the first checkpoint.
async fn upgraded(kind: Kind) -> World {
    let mut world = World::new(kind);
    world.bill_without_checkpoints(40).await;
    world.purge().await;
    world.bill_without_checkpoints(10).await;
    world.bill(10).await;
    world
}

#[tokio::test(start_paused = true)]
async fn replay_is_reported_once_if_it_runs_a_handler() {
    for (kind, (position, expected)) in KINDS
        .into_iter()
        .flat_map(|kind| [(kind, (4, vec![4])), (kind, (40, vec![]))])
    {
        let world = upgraded(kind).await;
        world.move_to(position);
        assert_eq!(
            reported(async { assert_eq!(world.run().await.skipped, 20) }).await,
            expected
        );
    }
}

#[tokio::test(start_paused = true)]
async fn short_replay_under_a_running_consumer_is_reported_although_the_broker_has_no_record_of_the_move() {
    let world = upgraded(Kind::Shared).await;
    let process = world.start();
    let test = async {
        for position in [39, 38] {
            world.settled().await;
            world.move_without_a_record_to(position);
        }
        world.settled().await;
    };
    assert_eq!(reported(test).await, [39, 38]);
    process.stop().await;
}

#[tokio::test(start_paused = true)]
async fn consumer_can_stop_before_the_handler_until_an_operator_has_decided() {
    for is_wanted in [false, true] {
        let mut world = upgraded(Kind::Owned).await;
        world.checkpointing = Checkpointing::StopAtLoss;
        world.move_to(4);
        let error = timeout(60 * SECOND, world.start().task)
            .await
            .unwrap()
            .unwrap()
            .unwrap_err();
        assert!(error.to_string().contains("from position 4 to below 60"), "{error}");
        assert_eq!(world.tally(), [0, 60, 0]);

        world.purge().await;
        if is_wanted {
            assert!(error.to_string().contains("Checkpointing::RunInDoubt"), "{error}");
            world.checkpointing = Checkpointing::RunInDoubt;
        } else {
            world.move_to(60);
        }
        world.run().await;
        assert_eq!(world.tally()[2], if is_wanted { 36 } else { 0 });
    }
}

#[tokio::test(start_paused = true)]
async fn replay_of_what_a_truncation_has_left_is_reported() {
    let mut world = World::new(Kind::Owned);
    world.bill(20).await;
    world.purge().await;
    world.truncate(15);
    world.move_to(0);
    // The newest anchor that remains is at position 5.
    assert_eq!(
        reported(async { assert_eq!(world.run().await.processed, 9) }).await,
        [6]
    );
}

#[tokio::test(start_paused = true)]
async fn replay_whose_log_is_deleted_while_it_waits_is_reported() {
    let mut world = World::new(Kind::Shared);
    let process = world.start();
    world.publish(20);
    world.settled().await;
    world.purge().await;
    world.broker.lock().quirks.read_refusal = Some(ErrorKind::Unavailable);
    world.move_to(0);
    sleep(2 * SECOND).await;
    world.replace_log();
    world.broker.lock().quirks.read_refusal = None;
    // The checkpoint is gone, so only the waiting deliveries tell how far the replay goes.
    assert_eq!(reported(world.settled()).await.first(), Some(&0));
    process.stop().await;
}

#[tokio::test(start_paused = true)]
async fn new_log_that_the_consumer_has_seen_empty_raises_no_doubt() {
    for is_anchor_deleted in [false, true] {
        let mut world = World::new(Kind::Owned);
        world.checkpointing = Checkpointing::StopAtLoss;
        world.bill(20).await;
        if is_anchor_deleted {
            world.expire(20);
            world.run().await;
        }
        world.replace_log();
        world.run().await;
        assert_eq!(world.bill(5).await.processed, 5);
    }
}

#[tokio::test(start_paused = true)]
async fn subscription_that_replaces_two_skips_the_messages_of_one_and_reports_those_of_the_other() {
    let mut world = World::new(Kind::Shared);
    let subscribe = async |world: &mut World, name, filter, position| {
        world.subscription = name;
        world.set_filter(filter);
        world.move_to(position);
        let positions = reported(async { assert!(world.run().await.processed > 0) }).await;
        world.purge().await;
        positions
    };
    for position in [0, 30] {
        world.publish(30);
        assert_eq!(subscribe(&mut world, "threes", "3", position).await, [0; 0]);
        assert_eq!(subscribe(&mut world, "sevens", "7", position).await, [0; 0]);
    }
    // The sevens know what the threes had finished when they began.
    assert_eq!(subscribe(&mut world, "all", "", 0).await, [33]);
    assert_eq!(world.tally(), [0, 57, 3]);
}

#[tokio::test(start_paused = true)]
async fn messages_that_were_finished_again_after_a_reset_are_in_doubt_without_their_anchors() {
    let mut world = World::new(Kind::Owned);
    world.bill(20).await;
    world.inbox().reset_checkpoints().await.unwrap();
    world.run().await;
    world.move_to(0);
    world.run().await;
    world.purge().await;
    world.compact(13..20);
    world.move_to(0);
    let mut counts = None;
    let positions = reported(async { counts = Some(world.run().await) }).await;
    let (skipped, processed) = counts.map(|counts| (counts.skipped, counts.processed)).unwrap();
    assert!(
        processed > 0 && skipped + processed == 13 && positions == [skipped],
        "{counts:?}"
    );
}

/// Without earlier messages, the rewind leaves no trace: the subscription is where it has begun.
#[tokio::test(start_paused = true)]
async fn rewind_over_a_gap_is_reported_if_somebody_else_has_deleted_its_records() {
    for (before, is_deleted) in [(10, false), (10, true), (0, false), (0, true)] {
        let mut world = World::new(Kind::Owned);
        world.bill(before).await;
        world.bill_and_crash(5).await;
        sleep(2 * RETENTION).await;
        if is_deleted {
            world.database().expire(RETENTION).await;
        }
        world.move_to(0);
        let positions = reported(async { assert_eq!(world.run().await.skipped, before as u64) }).await;
        let expected = if is_deleted {
            (vec![before as u64], 5)
        } else {
            (vec![], 0)
        };
        assert_eq!((positions, world.tally()[2]), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn backlog_after_a_crash_or_a_move_raises_no_doubt() {
    for (kind, is_crash) in KINDS.into_iter().flat_map(|kind| [(kind, false), (kind, true)]) {
        let mut world = World::new(kind);
        world.checkpointing = Checkpointing::StopAtLoss;
        world.retention = Some(RETENTION);
        world.bill(10).await;
        if is_crash {
            world.bill_and_crash(0).await;
        } else {
            world.move_to(5);
        }
        world.purge().await;
        assert_eq!(world.bill(20).await.processed, 20);
    }
}

#[tokio::test(start_paused = true)]
async fn filter_of_another_subscription_neither_lifts_a_doubt_nor_raises_one() {
    for (is_work_queue, floor, expected) in [(false, 30, vec![7]), (true, 0, vec![])] {
        let mut world = World::new(Kind::Shared);
        world.set_filter("3");
        world.bill(30).await;
        // Such a stream has deleted the anchor.
        if is_work_queue {
            world.compact(23..24);
        }
        world.subscription = "sevens";
        world.set_filter("7");
        world.move_to(floor);
        let test = async {
            world.run().await;
            world.move_to(0);
            world.run().await;
        };
        assert_eq!((reported(test).await, world.tally()), (expected, [24, 6, 0]));
    }
}

#[tokio::test(start_paused = true)]
async fn deliveries_after_the_close_of_a_checkpoint_are_in_doubt_after_a_purge() {
    let mut world = World::new(Kind::Shared);
    world.bill(10).await;
    world.checkpointing = Checkpointing::Off;
    world.broker.lock().quirks.drops_acks = true;
    world.publish(5);
    let other = world.start();
    sleep(SECOND).await;
    other.crash().await;
    world.purge().await;
    world.checkpointing = Checkpointing::RunInDoubt;
    world.broker.lock().quirks.drops_acks = false;
    assert_eq!(
        reported(async { assert_eq!(world.run().await.processed, 5) }).await,
        [10]
    );
}

#[tokio::test(start_paused = true)]
async fn consumer_notices_what_a_purge_has_deleted_behind_a_released_checkpoint() {
    let day = 24 * 3_600 * SECOND;
    for kind in KINDS {
        let mut world = World::new(kind);
        world.lose_acks_and_crash(5, SECOND / 2).await;
        sleep(2 * day).await;
        let said = warnings("code=checkpoint_abandoned", world.purge()).await;
        assert!(matches!(&said[..], [one] if one.contains("inbox checkpoints release")));
        world.inbox().release_checkpoints(day).await.unwrap();
        world.purge().await;

        world.checkpointing = Checkpointing::StopAtLoss;
        let error = world.start().task.await.unwrap().unwrap_err();
        assert!(error.to_string().contains("may have processed"), "{error}");
        assert_eq!(world.tally(), [0, 5, 0]);
        assert!(world.inbox().purge_delay().await.unwrap() > day);

        world.checkpointing = Checkpointing::On;
        world.broker.lock().quirks.drops_acks = false;
        let counts = world.run().await;
        assert_eq!((counts.processed, counts.dead, world.tally()), (0, 5, [0, 5, 0]));
    }
}
