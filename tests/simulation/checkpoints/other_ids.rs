//! Messages with records under other ids do not run again, and a loss beside such a change is not silent.

use std::time::Duration;

use inbox_core::ErrorKind;
use inbox_simulation::broker::Ids;
use inbox_simulation::by_hand::id;
use inbox_test_support::{events, warnings};
use tokio::time::sleep;
use tracing::Level;

use crate::script::STARTUP;
use crate::{KINDS, Kind, SECOND, World};

fn with_times(kind: Kind) -> World {
    let mut world = World::new(kind);
    world.shows_times = true;
    world
}

/// For some seconds, the backup names the old replica as one that may still acknowledge messages under its ids.
#[tokio::test(start_paused = true)]
async fn loss_soon_after_the_end_of_an_old_replica_is_reported_and_a_later_one_is_repaired() {
    for (seconds, is_repaired) in [(2, false), (4, false), (10, true)] {
        let mut world = with_times(Kind::Shared);
        world.publish(10);
        let old = world.start();
        world.settled().await;
        world.ids = Ids::Second;
        let new = world.start();
        sleep(STARTUP).await;
        old.crash().await;
        sleep(seconds * SECOND).await;
        let backup = world.database().backup();
        world.publish(20);
        world.settled().await;
        new.stop().await;
        world.database().restore_dump(&backup);

        let reports = events(Level::ERROR, "code=possible_loss_*", async { _ = world.run().await }).await;
        let named: Vec<_> = reports.iter().map(|one| [&one["position"], &one["messages"]]).collect();
        if is_repaired {
            assert_eq!((named.len(), world.tally()), (0, [0, 30, 0]));
        } else {
            assert_eq!(named, [["10", "20"]]);
            assert_eq!(world.tally(), [20, 10, 0]);
        }
    }
}

/// Why a process cannot compare its ids with the newest anchor.
#[derive(Debug, Clone, Copy)]
enum Obstacle {
    SlowLog,
    RefusedRead,
    DeletedMessage,
}

const OBSTACLES: [(Kind, Obstacle); 4] = [
    (Kind::Owned, Obstacle::SlowLog),
    (Kind::Owned, Obstacle::RefusedRead),
    (Kind::Owned, Obstacle::DeletedMessage),
    (Kind::Shared, Obstacle::RefusedRead),
];

impl World {
    fn obstruct(&self, obstacle: Obstacle) {
        match obstacle {
            Obstacle::SlowLog => self.broker.lock().reading_time = 20 * SECOND,
            Obstacle::RefusedRead => self.broker.lock().quirks.read_refusal = Some(ErrorKind::Unavailable),
            Obstacle::DeletedMessage => self.compact(9..10),
        }
    }

    fn make_log_readable(&self) {
        let mut server = self.broker.lock();
        server.reading_time = Duration::ZERO;
        server.quirks.read_refusal = None;
    }
}

#[tokio::test(start_paused = true)]
async fn loss_of_a_process_that_could_not_compare_its_ids_is_repaired() {
    for (kind, obstacle) in OBSTACLES {
        let mut world = with_times(kind);
        world.bill(10).await;
        world.obstruct(obstacle);
        world.broker.lock().quirks.assigns_at_once = false;
        world.publish(10);
        let process = world.start();
        world.drained().await;
        process.crash().await;
        world.make_log_readable();
        // What remains is a backup from just before the commits of these messages.
        (10..20).for_each(|number| world.database().delete_record(id(number)));
        let counts = world.run().await;
        assert_eq!((counts.reread, counts.unchecked), (10, 0), "{kind:?}, {obstacle:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn first_messages_of_a_log_do_not_run_again_after_a_crash_and_a_change_of_ids() {
    for kind in KINDS {
        let mut world = with_times(kind);
        world.bill_and_crash(10).await;
        world.ids = Ids::Second;
        assert_eq!((world.run().await.reread, world.tally()), (0, [0, 10, 0]), "{kind:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn first_messages_that_two_versions_have_shared_do_not_run_again() {
    for next in [Ids::First, Ids::Second] {
        let mut world = with_times(Kind::Shared);
        let old = world.start();
        world.ids = Ids::Second;
        let new = world.start();
        sleep(STARTUP).await;
        world.publish(40);
        world.drained().await;
        old.crash().await;
        new.crash().await;
        world.ids = next;
        assert_eq!((world.run().await.reread, world.tally()), (0, [0, 40, 0]), "{next:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn rollback_runs_no_message_without_a_time_again() {
    for kind in KINDS {
        let mut world = World::new(kind);
        for ids in [Ids::First, Ids::Second, Ids::First] {
            world.ids = ids;
            world.bill(10).await;
        }
        assert_eq!(world.tally(), [0, 30, 0], "{kind:?}");
    }
}

/// The broker has deleted the messages of all anchors. So a change of ids after a crash looks like an old backup.
#[tokio::test(start_paused = true)]
async fn rerun_without_an_anchor_names_other_ids_as_a_possibility() {
    let mut world = with_times(Kind::Owned);
    world.bill(10).await;
    let backup = world.database().backup();
    world.bill(10).await;
    world.expire(10);
    world.database().restore_dump(&backup);
    let test = async { assert_eq!(world.run().await.reread, 10) };
    let said = warnings("code=commits_lost", test).await;
    assert!(matches!(&said[..], [one] if one.contains("changed how message ids are derived")));
}
