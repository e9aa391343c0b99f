//! A checkpoint also speaks of the messages of other shards, which matters once these move to its own.

use tracing::Level;

use super::{KINDS, Kind, World};
use crate::chaos::Random;
use crate::logs::events;

/// Purges all records, moves each message to the next shard, and replays the log. Returns how many were skipped.
async fn replay_in_other_shards(world: &mut World) -> u64 {
    world.purge().await;
    world.shard_shift += 1;
    world.broker.lock().move_to(0);
    world.run().await.skipped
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
    for (kind, seed) in (0..6).flat_map(|seed| KINDS.map(|kind| (kind, seed))) {
        let (mut world, random) = (World::with_shards(kind, 3), Random::new(seed));
        let mut story = Vec::new();
        for _ in 0..10 {
            let (action, count) = (random.below(5), 1 + random.below(6) as usize);
            story.push((action, count));
            match action {
                0 => world.leave_out(count),
                1 => world.bill_without_checkpoints(count).await,
                2 => world.bill_and_crash(count).await,
                3 => drop(world.bill(count).await),
                _ => {
                    world.run().await;
                    let backup = world.database().backup();
                    world.bill(count).await;
                    world.database().restore(&backup);
                    world.run().await;
                    world.purge().await;
                }
            }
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

#[tokio::test(start_paused = true)]
async fn unreadable_gap_of_one_shard_comes_with_a_warning_of_the_others() {
    let mut world = World::with_shards(Kind::Owned, 2);
    world.bill(10).await;
    let backup = world.database().backup();
    world.bill(40).await;
    world.broker.lock().first = 35;
    world.database().restore(&backup);
    let test = async { assert_eq!(world.run().await.unchecked, 25) };
    let warnings = events(Level::WARN, "other shards may count these positions", test).await;
    let places: Vec<_> = warnings.iter().map(|one| [&one["shard"], &one["position"]]).collect();
    assert_eq!(places, [["0", "10"]]);
}
