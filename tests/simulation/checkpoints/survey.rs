//! Records that no checkpoint covers stay until one does.

use std::time::SystemTime;

use inbox_consumer::Checkpointing;
use inbox_core::for_consumers::CheckpointTable;
use inbox_core::{Checkpoint, ErrorKind};
use inbox_test_support::warnings;
use tokio::time::sleep;

use crate::script::STARTUP;
use crate::{KINDS, Kind, RETENTION, SECOND, World};

/// Purges all records, and replays the log. Returns how many messages were skipped.
async fn replay_after_purge(world: &World) -> u64 {
    world.purge().await;
    assert_eq!(world.database().records_besides_the_seal(), 0);
    world.move_to(0);
    world.run().await.skipped
}

async fn finished(world: &World) -> Vec<(u64, u64)> {
    let checkpoint = world.inbox().checkpoints().await.unwrap().remove(0);
    checkpoint
        .finished
        .iter()
        .map(|range| (range.start, range.end))
        .collect()
}

#[tokio::test(start_paused = true)]
async fn messages_from_before_the_first_checkpoint_are_covered_in_each_shard() {
    for (kind, shards) in KINDS.into_iter().zip([1, 3]) {
        let mut world = World::with_shards(kind, shards);
        world.leave_out(100);
        world.bill_without_checkpoints(200).await;
        world.run().await;
        assert_eq!(finished(&world).await.len(), 1);
        assert_eq!((replay_after_purge(&world).await, world.tally()), (200, [0, 300, 0]));
    }
}

#[tokio::test(start_paused = true)]
async fn messages_between_two_moves_are_covered() {
    let mut world = World::new(Kind::Shared);
    world.bill(10).await;
    for _ in 0..2 {
        world.leave_out(900);
        world.bill_without_checkpoints(5).await;
    }
    world.leave_out(10);
    world.run().await;
    assert_eq!((replay_after_purge(&world).await, world.tally()), (20, [0, 1_830, 0]));
}

#[tokio::test(start_paused = true)]
async fn single_record_in_a_long_history_is_found() {
    let mut world = World::new(Kind::Owned);
    world.leave_out(5_003);
    world.bill_without_checkpoints(1).await;
    world.leave_out(20_000);
    world.surveyed().await;
    assert_eq!(finished(&world).await, [(5_003, 5_004)]);
    assert!(world.inbox().purge_delay().await.unwrap().is_zero());
}

#[tokio::test(start_paused = true)]
async fn thousands_of_separate_messages_are_all_skipped() {
    let mut world = World::new(Kind::Shared);
    world.set_filter("7");
    world.bill_without_checkpoints(12_000).await;
    world.set_filter("");
    world.surveyed().await;
    assert_eq!(finished(&world).await.len(), 1_200);
    assert_eq!(
        (replay_after_purge(&world).await, world.tally()),
        (1_200, [0, 12_000, 0])
    );
    assert_eq!(finished(&world).await, [(0, 12_000)]);
}

#[tokio::test(start_paused = true)]
async fn purges_wait_for_a_survey_that_has_failed_or_was_stopped() {
    let mut world = World::new(Kind::Owned);
    world.bill_without_checkpoints(20).await;
    world.broker.lock().quirks.read_refusal = Some(ErrorKind::Unavailable);
    let test = async { assert_eq!(world.bill(5).await.processed, 5) };
    assert_eq!(warnings("code=checkpoint_backfill_failed", test).await.len(), 1);
    world.purge().await;

    world.broker.lock().quirks.read_refusal = None;
    world.run().await;
    assert_eq!((replay_after_purge(&world).await, world.tally()), (25, [0, 25, 0]));
}

#[tokio::test(start_paused = true)]
async fn messages_with_a_record_are_covered_again_after_compaction_has_deleted_the_anchor() {
    let mut world = World::new(Kind::Owned);
    world.bill(20).await;
    world.compact(19..20);
    world.run().await;
    assert_eq!((replay_after_purge(&world).await, world.tally()), (19, [0, 20, 0]));
}

#[tokio::test(start_paused = true)]
async fn survey_does_not_undo_a_reset_but_covers_later_messages() {
    let mut world = World::new(Kind::Owned);
    world.bill(20).await;
    world.inbox().reset_checkpoints().await.unwrap();
    world.bill_without_checkpoints(5).await;
    world.run().await;
    assert_eq!((replay_after_purge(&world).await, world.tally()), (5, [0, 5, 20]));
}

#[tokio::test(start_paused = true)]
async fn messages_that_were_in_flight_at_the_first_checkpoint_are_covered() {
    let mut world = World::new(Kind::Shared);
    world.checkpointing = Checkpointing::Off;
    world.broker.lock().quirks.drops_acks = true;
    world.publish(20);
    let older = world.start();
    sleep(SECOND).await;
    older.crash().await;
    world.checkpointing = Checkpointing::On;
    world.broker.lock().quirks.drops_acks = false;
    world.run().await;
    assert_eq!((replay_after_purge(&world).await, world.tally()), (20, [0, 20, 0]));
}

#[tokio::test(start_paused = true)]
async fn purges_spare_records_whose_acks_a_crash_has_lost_while_the_group_is_paused() {
    let mut world = World::new(Kind::Owned);
    let process = world.start();
    sleep(STARTUP).await;
    world.publish(10);
    world.drained().await;
    world.broker.lock().quirks.drops_acks = true;
    world.publish(5);
    sleep(SECOND / 2).await;
    process.crash().await;
    assert_eq!(world.tally(), [0, 15, 0]);

    world.broker.lock().quirks.drops_acks = false;
    world.inbox().pause().await.unwrap();
    let process = world.start();
    world.purge().await;
    world.inbox().resume().await.unwrap();
    world.settled().await;
    assert_eq!((process.stop().await.duplicates, world.tally()), (5, [0, 15, 0]));
}

#[tokio::test(start_paused = true)]
async fn purges_spare_a_record_that_is_over_a_million_positions_ahead_of_the_acks() {
    const FAR: usize = 1_200_000;
    let mut world = World::new(Kind::Owned);
    world.broker.lock().quirks.drops_acks = true;
    let process = world.start();
    sleep(STARTUP).await;
    world.publish(1);
    world.append_markers(FAR - 1);
    world.publish(1);
    sleep(SECOND / 2).await;
    process.crash().await;
    assert_eq!(world.total_effects(), 2);

    world.inbox().pause().await.unwrap();
    let process = world.start();
    sleep(SECOND).await;
    process.crash().await;
    let unsurveyed = world.inbox().checkpoints().await.unwrap().remove(0).unsurveyed.unwrap();
    assert!(unsurveyed.positions.contains(&(FAR as u64)), "{unsurveyed:?}");
}

#[tokio::test(start_paused = true)]
async fn purges_spare_a_gap_that_a_rewind_has_hidden_through_a_pause_and_a_clean_stop() {
    for kind in KINDS {
        let mut world = World::new(kind);
        world.bill_and_crash(20).await;
        world.move_to(0);
        world.inbox().pause().await.unwrap();
        let process = world.start();
        sleep(5 * RETENTION).await;
        world.purge().await;
        process.stop().await;
        world.purge().await;

        world.inbox().resume().await.unwrap();
        let process = world.start();
        world.settled().await;
        assert_eq!(world.tally(), [0, 20, 0]);
        assert!(world.inbox().purge_delay().await.unwrap() < 15 * SECOND);
        process.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn purges_spare_first_deliveries_although_the_checkpoint_could_not_be_opened_at_once() {
    for is_log in [false, true] {
        let mut world = World::new(Kind::Owned);
        world.bill(10).await;
        world.database().quirks.lock().failing_swaps = u32::from(!is_log);
        world.broker.lock().quirks.read_refusal = is_log.then_some(ErrorKind::Unavailable);
        world.lose_acks_and_crash(5, SECOND / 2).await;
        assert_eq!(world.tally(), [0, 15, 0]);

        world.purge().await;
        world.broker.lock().quirks.read_refusal = None;
        world.broker.lock().quirks.drops_acks = false;
        assert_eq!((world.run().await.duplicates, world.tally()), (5, [0, 15, 0]));
    }
}

#[tokio::test(start_paused = true)]
async fn former_owner_does_not_close_the_checkpoint_of_the_next() {
    let mut world = World::new(Kind::Owned);
    let former = world.start();
    world.publish(10);
    world.settled().await;
    let mut table = CheckpointTable::read(world.database(), world.inbox().group())
        .await
        .unwrap();
    let mut checkpoint = table.checkpoints().unwrap().remove(0);
    checkpoint.tenure = "of the next owner".into();
    assert!(table.write(&checkpoint).await.unwrap());
    former.stop().await;
    assert!(world.inbox().checkpoints().await.unwrap()[0].is_open);
}

#[test]
fn wait_of_purges_moves_on_although_each_restart_extends_the_unsurveyed_positions() {
    let at = |seconds| SystemTime::UNIX_EPOCH + seconds * SECOND;
    let mut checkpoint = Checkpoint::new("billing", "orders", 0, at(0));
    for restart in 0..20 {
        let next = 10 * u64::from(restart);
        checkpoint.finished.add(0..next);
        checkpoint.trim_unsurveyed();
        checkpoint.add_unsurveyed(next..next + 25, at(restart));
        let since = checkpoint.unsurveyed.as_ref().unwrap().since;
        assert!(
            (at(restart.saturating_sub(6))..=at(restart.saturating_sub(2))).contains(&since),
            "{checkpoint:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn survey_does_not_undo_a_reset_after_a_crash() {
    let mut world = World::new(Kind::Owned);
    world.bill_and_crash(20).await;
    world.inbox().reset_checkpoints().await.unwrap();
    world.run().await;
    assert_eq!((replay_after_purge(&world).await, world.tally()), (0, [0, 0, 20]));
}

#[tokio::test(start_paused = true)]
async fn deliveries_wait_for_a_checkpoint_that_keeps_failing_its_comparison() {
    for kind in KINDS {
        let mut world = World::new(kind);
        world.bill(10).await;
        world.database().quirks.lock().failing_swaps = 30;
        world.lose_acks_and_crash(5, 5 * SECOND).await;

        world.purge().await;
        world.broker.lock().quirks.drops_acks = false;
        world.run().await;
        assert_eq!(world.tally(), [0, 15, 0]);
    }
}

#[tokio::test(start_paused = true)]
async fn consumer_waits_and_says_why_while_the_database_takes_no_checkpoint() {
    let mut world = World::new(Kind::Owned);
    world.database().quirks.lock().failing_swaps = u32::MAX;
    world.publish(5);
    let process = world.start();
    let said = warnings("code=checkpoint_update_failed", sleep(600 * SECOND)).await;
    assert!(
        said.len() == 1 && said[0].contains("connect to one primary"),
        "{said:?}"
    );
    assert_eq!(world.tally(), [5, 0, 0]);

    world.database().quirks.lock().failing_swaps = 0;
    world.drained().await;
    assert_eq!(process.stop().await.processed, 5);
}

#[tokio::test(start_paused = true)]
async fn purges_spare_the_records_of_lost_acks_however_long_the_group_rests() {
    for kind in KINDS {
        let mut world = World::new(kind);
        world.lose_acks_and_crash(5, SECOND / 2).await;
        sleep(30 * 24 * 3_600 * SECOND).await;
        world.purge().await;

        // Another purge comes between the consumer's first record and its first checkpoint.
        world.broker.lock().quirks.drops_acks = false;
        let process = world.start();
        for _ in 0..100 {
            world.inbox().purge(RETENTION).await.unwrap();
        }
        world.settled().await;
        assert_eq!((process.stop().await.duplicates, world.tally()), (5, [0, 5, 0]));
    }
}
