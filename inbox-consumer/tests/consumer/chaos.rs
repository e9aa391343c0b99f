//! Runs several consumers with random failures, crashes, outages and operators. In the end, each message has exactly
//! one effect, is a dead letter, or was discarded.

use std::collections::HashMap;
use std::time::Duration;

use inbox_core::{BoxError, ErrorKind, Inbox, Message, PendingState};
use inbox_test_support::Random;

use crate::store::{Commit, DriverError, Setup, Store, Tx, write};

/// Runs one consumer after another. Each one shuts down cleanly or is killed.
async fn restart_forever(setup: Setup, random: Random, batch: usize, is_leased: bool) {
    loop {
        let chance = random.clone();
        let fails = async move |message: &Message| {
            tokio::time::sleep(chance.millis(40)).await;
            match chance.below(12) {
                0 => Err::<(), BoxError>("test failure".into()),
                1 => Err(DriverError(ErrorKind::Conflict).into()),
                2 => Err(DriverError(ErrorKind::Unavailable).into()),
                3 if message.payload.ends_with(b"0") => panic!("test failure"),
                _ => Ok(()),
            }
        };
        let shutdown = tokio::time::sleep(random.millis(3_000));
        let consumer = setup
            .consumer()
            .batch(batch)
            .concurrency(1 + random.below(3) as usize)
            .attempts(5);
        let consumer = consumer.until(shutdown).shutdown_timeout(Duration::from_millis(100));
        let consumer = consumer.backoff(Duration::from_millis(10), Duration::from_secs(1));
        let before = fails.clone();
        let running = async {
            if is_leased {
                let consumer = consumer.prepare(before).leased(Duration::from_millis(300));
                let run = consumer.run(async |tx: &mut Tx, message: &Message, (): &()| {
                    write(tx, message);
                    fails.clone()(message).await
                });
                run.await
            } else {
                let run = consumer.run(async |tx: &mut Tx, message: &Message| {
                    write(tx, message);
                    fails.clone()(message).await
                });
                run.await
            }
        };
        // The timeout kills the consumer, unless it has shut down before.
        let _ = tokio::time::timeout(random.millis(4_000), running).await;
    }
}

async fn run(seed: u64, batch: usize, is_leased: bool) {
    const MESSAGES: usize = 300;
    let (setup, random) = (Setup::with(Store::new()), Random::new(seed));
    let ids: Vec<String> = (0..MESSAGES).map(|n| format!("m{n}")).collect();
    // Some messages are published twice.
    setup.publish(ids.iter().chain(ids.iter().step_by(7)));
    let mut discarded = Vec::new();
    let processes = (0..3).map(|_| tokio::spawn(restart_forever(setup.clone(), random.clone(), batch, is_leased)));
    let processes: Vec<_> = processes.collect();
    let start = tokio::time::Instant::now();
    loop {
        tokio::time::sleep(random.millis(500)).await;
        assert!(
            start.elapsed() < Duration::from_secs(3_600),
            "seed {seed}: messages are still pending after an hour: {:?}",
            setup.pending().await
        );
        // Outages and failed commits.
        if random.below(10) == 0 {
            setup.store().set_down(true);
            tokio::time::sleep(random.millis(2_000)).await;
            setup.store().set_down(false);
        }
        let commit =
            [Commit::IsUnknown, Commit::Fails(ErrorKind::Conflict), Commit::Succeeds][random.below(3) as usize];
        setup.store().next_commits([commit]);
        // Operators retry or discard dead letters.
        let inbox = Inbox::new(setup.store().memory.clone(), "billing").unwrap();
        for dead in inbox.list_pending(PendingState::Dead, None, 5).await.unwrap() {
            match random.below(4) {
                0 => drop(inbox.retry_checked(dead.message.id).await.unwrap()),
                1 if inbox.discard(dead.message.id).await.unwrap() => discarded.push(dead.message.original_id),
                _ => {}
            }
        }
        let pending = setup.pending().await;
        if setup.broker.unacknowledged() == 0 && pending.waiting + pending.running + pending.leased == 0 {
            break;
        }
    }
    processes.iter().for_each(tokio::task::JoinHandle::abort);

    let mut results: HashMap<String, Vec<&str>> = HashMap::new();
    for effect in setup.store().effects() {
        results.entry(effect).or_default().push("processed");
    }
    for dead in setup.inbox.list_pending(PendingState::Dead, None, 1_000).await.unwrap() {
        results.entry(dead.message.original_id).or_default().push("dead");
    }
    for id in discarded {
        results.entry(id).or_default().push("discarded");
    }
    for id in &ids {
        let result = results.remove(id).unwrap_or_default();
        assert_eq!(
            result.len(),
            1,
            "seed {seed}, batch {batch}, leased {is_leased}: {id} was {result:?}"
        );
    }
    assert!(results.is_empty());
}

#[tokio::test(start_paused = true)]
async fn each_message_has_one_effect_or_is_dead_or_discarded() {
    for (seed, batch) in (0..10).zip([1, 2, 10].into_iter().cycle()) {
        run(seed, batch, false).await;
    }
}

#[tokio::test(start_paused = true)]
async fn each_leased_message_has_one_effect_or_is_dead_or_discarded() {
    for seed in 100..106 {
        run(seed, 1, true).await;
    }
}
