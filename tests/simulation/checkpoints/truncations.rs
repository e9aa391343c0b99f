//! A shared log loses its end while deliveries or purges wait for those messages.

use inbox_consumer::Checkpointing;
use inbox_core::ErrorKind;
use inbox_simulation::by_hand::id;
use tokio::time::sleep;

use crate::script::Process;
use crate::{Kind, SECOND, World};

fn refuse_reads(world: &World, refuses: bool) {
    world.broker.lock().quirks.read_refusal = refuses.then_some(ErrorKind::Unavailable);
}

/// Starts a consumer whose deliveries from a position on wait, because it cannot read the log.
async fn hold_replay(world: &World, position: u64) -> Process {
    let process = world.start();
    world.settled().await;
    world.purge().await;
    refuse_reads(world, true);
    world.move_to(position);
    sleep(2 * SECOND).await;
    assert_eq!(world.floor(), position);
    process
}

async fn cut(world: &World, end: u64) {
    world.broker.lock().cut(0, end, SECOND);
    sleep(2 * SECOND).await;
}

#[derive(Debug, Clone, Copy)]
enum AfterCut {
    Nothing,
    Rewind,
    RewindAndRefill,
}

#[tokio::test(start_paused = true)]
async fn waiting_replay_of_lost_messages_repeats_nothing() {
    for (shards, version) in [(1, Some(0)), (2, Some(0)), (2, None)] {
        for after in [AfterCut::Nothing, AfterCut::Rewind, AfterCut::RewindAndRefill] {
            // The lost messages are among the first questions, or wait behind them.
            for start in [17, 14] {
                let mut world = World::with_shards(Kind::Shared, shards);
                world.shard_version = version;
                (world.checkpointing, world.shows_times) = (Checkpointing::On, true);
                world.bill(20).await;
                let holder = hold_replay(&world, start).await;
                assert!(world.broker.lock().durable("billing").open.contains_key(&19));
                // Either of the two may be the first to change the checkpoint.
                let other = world.start();
                cut(&world, 17).await;
                match after {
                    AfterCut::Nothing => {}
                    AfterCut::Rewind => world.move_to(0),
                    AfterCut::RewindAndRefill => {
                        world.move_to(0);
                        world.publish(5);
                    }
                }
                refuse_reads(&world, false);
                world.settled().await;
                holder.stop().await;
                other.stop().await;
                world.decide().await;
                let case = (shards, version, after, start);
                assert_eq!(world.tally(), [0, world.published, 0], "{case:?}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn lost_anchor_runs_if_it_was_forgotten() {
    let mut world = World::new(Kind::Shared);
    world.checkpointing = Checkpointing::On;
    world.bill(20).await;
    let process = hold_replay(&world, 17).await;
    world.inbox().forget(id(19)).await.unwrap();
    cut(&world, 17).await;
    refuse_reads(&world, false);
    world.settled().await;
    process.stop().await;
    assert_eq!((world.tally(), world.effects()["m19"]), ([0, 19, 1], 2));
}

#[tokio::test(start_paused = true)]
async fn truncation_during_a_long_replay_repeats_nothing() {
    let mut world = World::new(Kind::Shared);
    world.checkpointing = Checkpointing::On;
    world.bill(60).await;
    let process = hold_replay(&world, 20).await;
    cut(&world, 20).await;
    refuse_reads(&world, false);
    world.settled().await;
    assert!(process.stop().await.dead > 0);
    assert_eq!(world.tally(), [0, 60, 0]);
}

/// This is why a covered position is not enough to skip a message that the log has lost.
#[tokio::test(start_paused = true)]
async fn new_messages_between_two_truncations_run() {
    let mut world = World::new(Kind::Shared);
    world.bill(20).await;
    let process = hold_replay(&world, 20).await;
    cut(&world, 17).await;
    world.move_to(17);
    world.publish(3);
    sleep(5 * SECOND).await;
    assert_eq!(world.tally(), [3, 20, 0]);
    cut(&world, 17).await;
    refuse_reads(&world, false);
    world.settled().await;
    process.stop().await;
    assert_eq!(world.tally(), [0, 23, 0]);
}

#[tokio::test(start_paused = true)]
async fn purges_do_not_wait_for_undelivered_messages_that_are_lost() {
    for is_truncated in [true, false] {
        let mut world = World::new(Kind::Shared);
        world.bill_and_crash(20).await;
        world.publish(5);
        world.broker.lock().quirks.delivers_nothing = true;
        let process = world.start();
        // They do wait while the log has them.
        sleep(90 * SECOND).await;
        let unsurveyed = world.inbox().checkpoints().await.unwrap().remove(0).unsurveyed;
        assert_eq!(unsurveyed.unwrap().positions, 20..25);

        if is_truncated {
            cut(&world, 20).await;
        } else {
            world.compact(20..25);
        }
        sleep(65 * SECOND).await;
        let delay = world.inbox().purge_delay().await.unwrap();
        assert!(delay < 15 * SECOND, "{delay:?}");
        process.stop().await;
    }
}
