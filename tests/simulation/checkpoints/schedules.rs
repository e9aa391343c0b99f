//! Schedules wait for the first gap check, and lose no run by that.

use std::sync::atomic::{AtomicUsize, Ordering};

use inbox_consumer::{Consumer, Missed, Schedule};
use inbox_core::{BoxError, Message};
use inbox_simulation::database::Tx;
use tokio::time::{Instant, sleep, sleep_until};

use crate::{Kind, SECOND, World};

/// Runs a consumer with an hourly schedule for 200 seconds, and returns the number of runs.
async fn count_runs(world: &World) -> usize {
    let runs = AtomicUsize::new(0);
    let client = world.connect();
    Consumer::new(client.clone(), world.inbox().clone())
        .schedule(Schedule::every("mail", 3_600 * SECOND).unwrap().missed(Missed::Skip))
        .until(sleep(200 * SECOND))
        .run(async |_: &mut Tx, _: &Message| {
            runs.fetch_add(1, Ordering::Relaxed);
            Ok::<_, BoxError>(())
        })
        .await
        .unwrap();
    client.crash();
    runs.into_inner()
}

#[tokio::test(start_paused = true)]
async fn wait_for_partitions_does_not_count_toward_the_grace_period() {
    for (seconds_late, runs) in [(20, 1), (70, 0)] {
        let (world, start) = (World::new(Kind::Owned), Instant::now());
        assert_eq!(count_runs(&world).await, 0);
        sleep_until(start + (3_600 + seconds_late) * SECOND).await;
        world.broker.lock().quirks.assigns_at_once = false;
        world.broker.lock().assigns_from = Instant::now() + 45 * SECOND;
        assert_eq!(count_runs(&world).await, runs);
    }
}
