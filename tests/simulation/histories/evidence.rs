//! Histories in which a checkpoint's evidence is missing or out of date.

use std::ops::Range;
use std::time::Duration;

use inbox_consumer::Checkpointing;
use inbox_core::Checkpoint;
use inbox_simulation::actions::Action::{
    ChangeIds, Compact, Crash, Cut, FailOver, Purge, Replay, Rest, RollOutIds, Start, StartGreen,
};
use inbox_simulation::broker::Entry;
use inbox_simulation::database::Backup;
use inbox_simulation::setting::{Handlers, Kind, REST, RETENTION, SECOND, Setting};
use inbox_simulation::truth::{IdChange, Service};
use inbox_simulation::world::World;
use inbox_test_support::warnings;
use tokio::time::Instant;

use crate::scripts::{PLAIN, check, check_seeds, checkpoints};

pub(crate) const OWNED: Setting = Setting {
    retention: None,
    ..PLAIN
};

pub(crate) const SHARED: Setting = Setting {
    kind: Kind::Shared,
    ..OWNED
};

const FAILING: Setting = Setting {
    handlers: Handlers::Failing,
    ..OWNED
};

/// Appends messages to a partition, and returns the first one.
pub(crate) fn publish(world: &World, partition: usize, count: usize) -> Entry {
    let (mut server, mut truth) = (world.cluster.lock(), world.truth.lock());
    let first = truth.entries.len();
    for serial in first..first + count {
        truth.published(server.append(serial, serial, partition, world.now()));
    }
    world.cluster.news.notify_waiters();
    truth.entries[first]
}

pub(crate) async fn process(world: &mut World, partition: usize, count: usize) -> Entry {
    let first = publish(world, partition, count);
    world.act(Rest).await;
    first
}

/// Removes the messages of partition 0 from position `end` on.
pub(crate) fn truncate_log(world: &World, end: u64) {
    let lost = world.cluster.lock().cut(0, end, SECOND);
    world.truth.lock().acted_at(Cut, 0, end, lost);
}

pub(crate) async fn wait_until(world: &mut World, condition: impl Fn(&World) -> bool) {
    for _ in 0..60_000 {
        if condition(world) {
            return;
        }
        world.pass(Duration::from_millis(1)).await;
    }
    panic!("timed out");
}

/// Gets one message of partition 0 acked, and returns before the next checkpoint.
async fn ack_one(world: &mut World) {
    publish(world, 0, 1);
    wait_until(world, |world| world.cluster.lock().is_drained("billing", 0)).await;
}

/// The consumer commits one message on the new primary before it notices the failover.
async fn fail_over_and_commit(world: &mut World, replica: Backup) {
    world.pass(SECOND / 3).await;
    world.backups = vec![vec![replica]];
    world.act(FailOver).await;
    ack_one(world).await;
}

#[test]
fn interrupted_repair_is_not_repeated_under_other_ids() {
    for setting in [OWNED, SHARED] {
        check(setting, 2, async |world| {
            world.act(Rest).await;
            let without_anchor = world.blue[0].backup();
            let first = process(world, 0, 10).await;
            world.restore_to(&without_anchor).await;
            world.act(Start).await;
            wait_until(world, |world| world.truth.lock().is_done(Service::Blue, first)).await;
            world.crash_all().await;
            world.act(ChangeIds).await;
        });
    }
}

#[test]
fn commit_between_a_failover_and_a_stop_is_not_repeated_under_other_ids() {
    for setting in [OWNED, SHARED] {
        // The replica's checkpoint has no anchor, or has one with the ids that the rollback returns to.
        for is_rollback in [false, true] {
            check(setting, 2, async |world| {
                world.act(Rest).await;
                if is_rollback {
                    process(world, 0, 5).await;
                }
                let replica = world.blue[0].backup();
                if is_rollback {
                    world.act(ChangeIds).await;
                }
                process(world, 0, 5).await;
                fail_over_and_commit(world, replica).await;
                world.stop_all().await;
                world.act(ChangeIds).await;
            });
        }
    }
}

#[test]
fn partition_without_an_anchor_learns_of_other_ids_from_another_partition() {
    for other_notices_first in [false, true] {
        let tally = check(Setting { partitions: 2, ..OWNED }, 2, async |world| {
            process(world, 1, 5).await;
            let replica = world.blue[0].backup();
            process(world, 0, 5).await;
            fail_over_and_commit(world, replica).await;
            world.act(Crash).await;
            world.act(ChangeIds).await;
            if other_notices_first {
                world.cluster.lock().unreadable.insert(0);
            } else {
                world.partitions = 1;
            }
            world.act(Start).await;
            world.pass(REST).await;
            world.make_all_readable();
            world.stop_all().await;
            world.partitions = 2;
        });
        assert_eq!(tally.repaired, 0);
    }
}

#[test]
fn earlier_change_of_ids_does_not_prevent_a_repair_without_an_anchor() {
    let tally = check(Setting { partitions: 2, ..OWNED }, 2, async |world| {
        process(world, 1, 5).await;
        world.act(ChangeIds).await;
        lose_messages(world).await;
    });
    assert!(tally.repaired > 0 && tally.excused_losses() == 0, "{tally:?}");
}

/// The replica's checkpoint predates the running process, so the new version does not know that it has to wait for it.
#[test]
fn rollout_just_after_a_failover_does_not_repeat_what_the_old_version_commits() {
    check(SHARED, 8, async |world| {
        process(world, 0, 5).await;
        world.stop_all().await;
        let replica = world.blue[0].backup();
        process(world, 0, 5).await;
        fail_over_and_commit(world, replica).await;
        world.ids = world.ids.other();
        world.truth.lock().acted(RollOutIds, Vec::new(), "");
        world.truth.lock().id_change = IdChange::UnderWay;
        // The second new process starts while the first one is still updating the checkpoint.
        for messages in [world.random.below(30), 60] {
            world.start(Service::Blue, Checkpointing::On);
            for _ in 0..messages {
                publish(world, 0, 1);
                world.pass(SECOND / 200).await;
            }
        }
        world.stop_all().await;
        world.truth.lock().id_change = IdChange::EndedAt(Instant::now());
    });
}

/// Loses new messages of partition 0 in a restore.
async fn lose_messages(world: &mut World) {
    world.act(Rest).await;
    let backup = world.blue[0].backup();
    process(world, 0, 5).await;
    world.restore_to(&backup).await;
}

/// This tests the checker. The redelivery under a new id causes the duplicate, and the repair only restores it.
#[test]
fn lost_dead_letter_is_restored_although_it_also_exists_under_another_id() {
    check(FAILING, 2, async |world| {
        process(world, 0, 1).await;
        world.cluster.lock().quirks.delays_commits = true;
        publish(world, 0, 40);
        world.pass(60 * SECOND).await;
        world.crash_all().await;
        world.act(ChangeIds).await;
        world.cluster.lock().quirks.delays_commits = false;
        world.cluster.lock().quirks.assigns_at_once = true;
        world.cluster.lock().quirks.delivers_nothing = true;
        world.act(Start).await;
        world.pass(3 * REST).await;
        let backup = world.blue[0].backup();
        world.cluster.lock().quirks.delivers_nothing = false;
        world.act(Rest).await;
        world.restore_to(&backup).await;
    });
}

/// This tests the checker. The replay causes the duplicate, whichever of the two dead letters is retried first.
#[test]
fn repaired_dead_letter_may_run_after_its_replay_under_another_id() {
    check(FAILING, 4, async |world| {
        process(world, 0, 1).await;
        let backup = world.blue[0].backup();
        process(world, 0, 80).await;
        world.restore_to(&backup).await;
        for action in [Rest, ChangeIds, Replay] {
            world.act(action).await;
        }
    });
}

/// The next consumer finds the same checkpoint and missing records as after a restore. The partition has no anchor yet,
/// so only the offset's metadata shows that the ids have changed.
#[test]
fn commit_between_a_failover_and_a_crash_is_in_doubt_under_other_ids() {
    let tally = check(OWNED, 2, async |world| {
        world.act(Rest).await;
        let replica = world.blue[0].backup();
        process(world, 0, 5).await;
        fail_over_and_commit(world, replica).await;
        world.act(Crash).await;
        world.pass(REST).await;
        world.act(ChangeIds).await;
    });
    // In each of the two runs, the operator retries the five lost messages.
    assert_eq!((tally.repaired, tally.retried), (0, 10), "{tally:?}");
}

/// The rollback's own acks replace the last one with other ids in the offset's metadata, and the restore erases the
/// checkpoint in which the rollback had noted them.
#[test]
fn commit_under_other_ids_stays_in_doubt_after_later_acks_and_a_second_loss() {
    check(OWNED, 2, async |world| {
        process(world, 0, 5).await;
        let replica = world.blue[0].backup();
        world.act(ChangeIds).await;
        process(world, 0, 5).await;
        fail_over_and_commit(world, replica).await;
        world.crash_all().await;
        let backup = world.blue[0].backup();
        world.act(ChangeIds).await;
        process(world, 0, 5).await;
        world.restore_to(&backup).await;
    });
}

#[test]
fn messages_finished_beyond_the_floor_are_not_repeated_under_other_ids() {
    let tally = check(OWNED, 2, async |world| {
        process(world, 0, 5).await;
        world.cluster.lock().quirks.delays_commits = true;
        publish(world, 0, 5);
        world.pass(SECOND).await;
        world.crash_all().await;
        world.cluster.lock().quirks.delays_commits = false;

        // The new version takes the checkpoint over, but the old version acks the redeliveries as duplicates.
        world.act(ChangeIds).await;
        world.cluster.lock().quirks.assigns_at_once = true;
        world.cluster.lock().quirks.delivers_nothing = true;
        world.act(Start).await;
        world.pass(SECOND).await;
        let backup = world.blue[0].backup();
        world.act(ChangeIds).await;
        world.cluster.lock().quirks.delivers_nothing = false;
        world.act(Rest).await;

        // Only these later messages are lost. They were acked under other ids too, so the operator retries them.
        process(world, 0, 5).await;
        world.act(ChangeIds).await;
        world.restore_to(&backup).await;
    });
    assert_eq!((tally.retried, tally.excused_losses()), (10, 0), "{tally:?}");
}

/// Leaves finished positions to a survey, as another process does when it finds anchors deleted.
fn uncover(world: &World, positions: Range<u64>) {
    let mut rows = world.blue[0].rows();
    let (_, text) = rows
        .iter_mut()
        .find(|(name, _)| name.starts_with("state/log/"))
        .unwrap();
    let mut row: Checkpoint = serde_json::from_str(text).unwrap();
    row.finished.remove([positions]);
    row.add_unsurveyed(0..row.next, row.complete_at);
    *text = serde_json::to_string(&row).unwrap();
    world.blue[0].set_rows(&rows);
}

#[test]
fn survey_rereads_positions_that_another_process_has_uncovered() {
    // Some of these delays end after the survey has read the log, but before it writes its findings.
    for quarters in 1..8 {
        let tally = check(OWNED, 1, async |world| {
            process(world, 0, 40).await;
            uncover(world, 0..5);
            world.pass(quarters * SECOND / 4).await;
            uncover(world, 30..40);
        });
        assert_eq!(tally.excused_repeats, 0);
    }
}

/// Truncates a shared log, and publishes messages at positions that the subscription has already passed.
async fn truncate_and_refill(world: &mut World) {
    ack_one(world).await;
    truncate_log(world, 10);
    process(world, 0, 3).await;
}

#[test]
fn truncation_is_not_mistaken_for_another_database() {
    let tally = check(SHARED, 2, async |world| {
        process(world, 0, 40).await;
        let logged = warnings("code=subscription_passed_unrecorded", truncate_and_refill(world)).await;
        assert!(
            checkpoints(world)
                .await
                .iter()
                .all(|row| row.evidence.shared_at.is_none())
        );
        assert_eq!(logged.len(), 1);
        process(world, 0, 40).await;
        lose_messages(world).await;
    });
    assert!(tally.retried > 0 && tally.excused_losses() == 0, "{tally:?}");
}

/// Processes 40 messages, purges their records, and compacts the log at `positions`.
async fn purge_and_compact(world: &mut World, positions: Range<u64>) {
    process(world, 0, 40).await;
    world.pass(2 * RETENTION).await;
    world.act(Purge).await;
    for position in positions {
        let deleted = world.cluster.lock().logs()[0].delete(position);
        world
            .truth
            .lock()
            .acted_at(Compact, 0, position, Vec::from_iter(deleted));
    }
}

#[test]
fn compaction_of_the_newest_anchor_leaves_earlier_messages_covered() {
    let tally = check(OWNED, 1, async |world| purge_and_compact(world, 39..40).await);
    assert_eq!((tally.skipped, tally.discarded), (39, 0), "{tally:?}");
}

#[test]
fn acks_of_another_database_are_reported_and_not_in_doubt() {
    check(OWNED, 1, async |world| {
        process(world, 0, 5).await;
        world.stop_all().await;
        world.act(StartGreen).await;
        ack_one(world).await;
        world.stop_all().await;
        assert_eq!(warnings("code=subscription_shared", world.settle()).await.len(), 1);
        assert_eq!(world.truth.lock().runs(), 6);
    });
}

#[test]
fn purge_waits_for_a_crashed_consumer_throughout_a_broker_outage() {
    let tally = check(OWNED, 1, async |world| {
        process(world, 0, 5).await;
        world.cluster.lock().quirks.delays_commits = true;
        publish(world, 0, 5);
        world.pass(SECOND / 10).await;
        world.crash_all().await;
        world.cluster.lock().quirks.delays_commits = false;
        world.cluster.lock().quirks.delivers_nothing = true;
        world.cluster.lock().quirks.assigns_at_once = true;
        world.cluster.lock().unreadable.insert(0);
        world.act(Start).await;
        world.pass(10 * RETENTION).await;
        world.act(Purge).await;
        assert!(checkpoints(world).await.iter().all(|row| !row.is_released));
        world.make_all_readable();
        world.cluster.lock().quirks.delivers_nothing = false;
    });
    assert_eq!((tally.skipped, tally.discarded), (10, 0), "{tally:?}");
}

#[test]
fn compaction_after_a_purge_is_not_mistaken_for_another_database() {
    let tally = check(OWNED, 1, async |world| {
        purge_and_compact(world, 20..40).await;
        // An idle owner checks its anchors every ten minutes.
        world.pass(600 * SECOND).await;
        lose_messages(world).await;
    });
    assert!(tally.repaired > 0 && tally.excused_losses() == 0, "{tally:?}");
}

/// Whether the other database is reported depends on the timing, and about a third of all seeds miss it. They break no
/// law.
#[test]
fn truncation_does_not_hide_another_database() {
    check_seeds(SHARED, 5..7, async |world| {
        world.act(Rest).await;
        world.act(StartGreen).await;
        world.pass(SECOND).await;
        for _ in 0..40 {
            ack_one(world).await;
        }
        truncate_and_refill(world).await;
        assert!(
            checkpoints(world)
                .await
                .iter()
                .any(|row| row.evidence.shared_at.is_some())
        );
    });
}
