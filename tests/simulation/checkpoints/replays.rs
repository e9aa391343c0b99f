//! A replay repeats nothing, and nothing is skipped wrongly.

use inbox_consumer::Checkpointing;
use inbox_core::{ErrorKind, MessageId, Purge};
use inbox_test_support::{events, has_code, warnings};
use tokio::time::sleep;
use tracing::Level;

use crate::{KINDS, Kind, SECOND, World};

#[tokio::test(start_paused = true)]
async fn replay_after_a_purge_is_skipped_in_each_shard() {
    for (kind, shards) in KINDS.into_iter().zip([1, 3]) {
        for (checkpointing, tally, skipped) in [
            (Checkpointing::On, [0, 60, 0], 50),
            (Checkpointing::Off, [0, 10, 50], 0),
        ] {
            let mut world = World::with_shards(kind, shards);
            world.checkpointing = checkpointing;
            world.bill(50).await;
            world.purge().await;
            assert_eq!(
                world.database().records(),
                u64::from(skipped > 0),
                "only the seal remains"
            );
            world.move_to(0);
            let counts = world.bill(10).await;
            assert_eq!(
                (world.tally(), counts.skipped, counts.duplicates),
                (tally, skipped, skipped)
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn last_messages_of_a_crashed_process_are_covered_by_the_one_that_remains() {
    let mut world = World::new(Kind::Shared);
    let remaining = world.start();
    sleep(SECOND / 2).await;
    for _ in 0..5 {
        world.bill_and_crash(20).await;
        world.settled().await;
        let last = world.published as u64 - 1;
        assert!(world.inbox().checkpoints().await.unwrap()[0].covers(last));
    }
    remaining.stop().await;
}

#[tokio::test(start_paused = true)]
async fn subscription_with_a_new_name_skips_too_and_names_the_reset() {
    let mut world = World::new(Kind::Owned);
    world.bill(20).await;
    world.purge().await;
    world.subscription = "billing-2";
    world.move_to(0);
    let test = async { assert_eq!(world.run().await.skipped, 20) };
    let warnings = warnings("code=replay_skipped", test).await;
    assert!(matches!(&warnings[..], [one] if one.contains("inbox checkpoints reset")));
}

#[tokio::test(start_paused = true)]
async fn new_or_truncated_log_is_not_skipped_even_by_a_running_consumer() {
    for kind in KINDS {
        for (kept, new) in [(0, 10), (0, 50), (20, 5), (20, 30)] {
            let mut world = World::new(kind);
            let process = world.start();
            world.publish(30);
            world.settled().await;
            world.truncate(kept);
            world.move_to(kept as u64);
            world.publish(new);
            world.settled().await;
            assert_eq!((process.stop().await.skipped, world.tally()), (0, [0, 30 + new, 0]));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn log_that_was_replaced_without_a_sign_is_not_skipped_after_a_rewind() {
    let mut world = World::new(Kind::Owned);
    let process = world.start();
    world.publish(10);
    world.settled().await;
    world.truncate(0);
    world.publish(30);
    world.settled().await;
    assert_eq!(world.tally(), [10, 30, 0]);
    world.move_to(0);
    world.settled().await;
    assert_eq!((process.stop().await.skipped, world.tally()), (0, [0, 40, 0]));
}

#[tokio::test(start_paused = true)]
async fn new_message_at_the_position_of_a_truncated_marker_is_not_skipped() {
    let mut world = World::new(Kind::Owned);
    world.publish(1);
    world.append_markers(9);
    world.run().await;
    world.truncate(1);
    world.move_to(1);
    world.lose_acks_and_crash(1, 2 * SECOND).await;
    let [checkpoint] = &world.inbox().checkpoints().await.unwrap()[..] else {
        panic!("one partition")
    };
    assert!(checkpoint.covers(0) && checkpoint.anchor.unwrap().position == 1 && !checkpoint.covers(1));
}

#[tokio::test(start_paused = true)]
async fn positions_that_the_group_has_never_read_are_processed_after_a_rewind() {
    for kind in KINDS {
        let mut world = World::new(kind);
        world.publish(10);
        world.move_to(10);
        world.bill(10).await;
        world.publish(10);
        world.move_to(30);
        let counts = world.bill(10).await;
        assert_eq!(
            (counts.reread, counts.unchecked, world.tally()),
            (0, 0, [20, 20, 0]),
            "the operator decides"
        );

        world.purge().await;
        world.move_to(0);
        assert_eq!((world.run().await.skipped, world.tally()), (20, [0, 40, 0]));
    }
}

#[tokio::test(start_paused = true)]
async fn messages_that_arrive_behind_a_move_past_the_end_are_processed_after_a_rewind() {
    let mut world = World::new(Kind::Shared);
    world.bill(10).await;
    world.move_to(20);
    let process = world.start();
    sleep(5 * SECOND).await;
    world.publish(20);
    world.settled().await;
    assert_eq!(world.tally(), [10, 20, 0]);
    world.move_to(0);
    world.settled().await;
    assert_eq!((process.stop().await.skipped, world.tally()), (20, [0, 30, 0]));
}

#[tokio::test(start_paused = true)]
async fn messages_that_a_filter_has_left_out_are_processed_after_a_rewind() {
    let mut world = World::new(Kind::Shared);
    let process = world.start();
    for filter in ["", "7", ""] {
        world.set_filter(filter);
        world.publish(20);
        world.settled().await;
    }
    assert_eq!(world.tally(), [18, 42, 0]);
    world.move_to(0);
    world.settled().await;
    assert_eq!((process.stop().await.reread, world.tally()), (0, [0, 60, 0]));
}

#[tokio::test(start_paused = true)]
async fn messages_that_were_finished_under_another_filter_are_skipped() {
    for (filters, name) in [["7", ""], ["", "7"]]
        .into_iter()
        .flat_map(|two| [(two, "billing"), (two, "billing-2")])
    {
        let mut world = World::new(Kind::Shared);
        world.checkpointing = Checkpointing::StopAtLoss;
        world.set_filter(filters[0]);
        world.bill(100).await;
        world.purge().await;
        world.subscription = name;
        world.set_filter(filters[1]);
        world.move_to(0);
        assert_eq!((world.run().await.skipped, world.tally()), (10, [0, 100, 0]));
    }
}

#[tokio::test(start_paused = true)]
async fn crash_in_a_replay_under_another_filter_reads_no_skipped_message_again() {
    let mut world = World::new(Kind::Shared);
    world.set_filter("7");
    world.bill(100).await;
    world.purge().await;
    world.set_filter("");
    world.move_to(0);
    world.bill_and_crash(0).await;
    let counts = world.run().await;
    assert_eq!((counts.reread, counts.unchecked, world.tally()), (0, 0, [0, 100, 0]));
}

#[tokio::test(start_paused = true)]
async fn forgotten_message_runs_in_one_replay_even_if_its_record_was_purged() {
    let mut world = World::new(Kind::Shared);
    world.bill(20).await;
    world.purge().await;
    assert!(!world.inbox().forget(MessageId::new("m7").unwrap()).await.unwrap());
    for skipped in [19, 20] {
        world.move_to(0);
        assert_eq!((world.run().await.skipped, world.effects()["m7"]), (skipped, 2));
        world.purge().await;
    }
}

#[tokio::test(start_paused = true)]
async fn reset_under_a_running_consumer_repeats_only_what_is_replayed() {
    for kind in KINDS {
        let mut world = World::new(kind);
        let process = world.start();
        world.publish(20);
        world.settled().await;
        world.publish(20);
        world.drained().await;
        world.inbox().purge_with(Purge::everything(), |_| ()).await.unwrap();
        world.settled().await;
        assert_eq!(world.tally(), [0, 40, 0]);

        world.move_to(0);
        world.settled().await;
        let counts = process.stop().await;
        assert_eq!((counts.skipped, counts.reread, world.tally()), (0, 0, [0, 0, 40]));
    }
}

#[tokio::test(start_paused = true)]
async fn replay_waits_while_a_server_cannot_tell() {
    for is_log in [false, true] {
        let mut world = World::new(Kind::Shared);
        let process = world.start();
        world.publish(20);
        world.settled().await;
        world.purge().await;
        let refuse = |kind: Option<ErrorKind>| {
            world.database().quirks.lock().refusal = kind.filter(|_| !is_log);
            world.broker.lock().quirks.read_refusal = kind.filter(|_| is_log);
        };
        refuse(Some(ErrorKind::Unavailable));
        world.move_to(0);
        sleep(20 * SECOND).await;
        assert_eq!(world.floor(), 0);
        refuse(None);
        world.settled().await;
        assert_eq!((process.stop().await.skipped, world.tally()), (20, [0, 20, 0]));
    }
}

#[tokio::test(start_paused = true)]
async fn consumer_without_the_table_or_a_permission_warns_once_and_works() {
    for (store, log) in [
        (Some(ErrorKind::Schema), None),
        (Some(ErrorKind::Denied), None),
        (None, Some(ErrorKind::Denied)),
    ] {
        let mut world = World::new(Kind::Shared);
        world.bill_and_crash(5).await;
        world.database().quirks.lock().refusal = store;
        world.broker.lock().quirks.read_refusal = log;
        let test = async { assert_eq!(world.bill(20).await.processed, 20) };
        let warnings = events(Level::WARN, "", test).await;
        // The same table says whether the group has ordered ids.
        let of_ids = warnings
            .iter()
            .filter(|one| has_code(one, "code=ordered_ids_*"))
            .count();
        assert_eq!(of_ids, usize::from(store == Some(ErrorKind::Denied)), "{warnings:?}");
        assert_eq!(warnings.len() - of_ids, 1, "{warnings:?}");
        assert!(world.inbox().purge_delay().await.unwrap().is_zero());
    }
}

#[tokio::test(start_paused = true)]
async fn check_reports_different_sources_while_both_are_read() {
    let mut world = World::new(Kind::Shared);
    let first = world.start();
    sleep(SECOND).await;
    world.subscription = "refunds";
    let second = world.start();
    sleep(SECOND).await;
    let health = world.inbox().check().await.unwrap();
    let names_both = health
        .to_string()
        .contains("the subscription billing; the subscription refunds");
    assert!(health.is_healthy() && names_both, "{health}");

    second.stop().await;
    assert_eq!(world.inbox().check().await.unwrap().findings(), []);
    first.stop().await;
}
