//! Tests of ordering keys.

use std::sync::Mutex;
use std::time::Duration;

use inbox_core::{BoxError, ErrorKind, Message, PendingState};
use inbox_test_support::Random;

use crate::store::{Commit, DriverError, Setup, Tx, handle, write};

/// Returns the ordering key of a message with the payload `KEY NUMBER`.
pub(crate) fn key(message: &Message) -> String {
    String::from_utf8_lossy(&message.payload)
        .split(' ')
        .next()
        .unwrap_or_default()
        .to_owned()
}

#[tokio::test(start_paused = true)]
async fn failed_message_blocks_only_its_own_key() {
    for (batch, concurrency) in [(1, 1), (4, 1), (100, 1), (3, 4)] {
        let setup = Setup::new();
        setup.publish((0..60).map(|n| format!("{} {}", ["a", "b", "c"][n % 3], n / 3)));
        let failures = Mutex::new(3);
        let log = Mutex::new(Vec::new());
        let consumer = setup.consumer().batch(batch).concurrency(concurrency).in_order_of(key);
        let counts = consumer.run(async |tx: &mut Tx, message: &Message| {
            let name = String::from_utf8(message.payload.clone()).unwrap();
            tokio::time::sleep(Duration::from_millis(1)).await;
            if name == "b 3" && std::mem::replace(&mut *failures.lock().unwrap(), 0) > 0 {
                return Err("b 3 fails at first");
            }
            log.lock().unwrap().push(name);
            write(tx, message);
            Ok(())
        });
        let counts = counts.await.unwrap();
        assert_eq!((counts.processed, counts.failed), (60, 1), "{counts:?}");
        let effects = setup.store().effects();
        for key in ["a", "b", "c"] {
            let of_key: Vec<&String> = effects.iter().filter(|effect| effect.starts_with(key)).collect();
            let expected: Vec<String> = (0..20).map(|n| format!("{key} {n}")).collect();
            assert_eq!(
                of_key,
                expected.iter().collect::<Vec<_>>(),
                "batch {batch}, concurrency {concurrency}"
            );
        }
        let last = |key: &str| effects.iter().rposition(|effect| effect.starts_with(key)).unwrap();
        assert!(last("a") < last("b") && last("c") < last("b"), "{effects:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn failed_step_before_the_transaction_blocks_its_key() {
    let setup = Setup::new();
    setup.publish((0..20).map(|n| format!("a {n}")));
    let fails = Mutex::new(true);
    let consumer = setup
        .consumer()
        .batch(7)
        .in_order_of(key)
        .prepare(async |message: &Message| {
            if message.payload == b"a 3" && std::mem::take(&mut *fails.lock().unwrap()) {
                return Err("test failure");
            }
            Ok(())
        });
    let counts = consumer.run(async |tx: &mut Tx, message: &Message, (): &()| {
        write(tx, message);
        Ok::<_, BoxError>(())
    });
    assert_eq!(counts.await.unwrap().processed, 20);
    let expected: Vec<String> = (0..20).map(|n| format!("a {n}")).collect();
    assert_eq!(setup.store().effects(), expected);
}

#[tokio::test(start_paused = true)]
async fn dead_letter_does_not_block_a_released_key() {
    let setup = Setup::new();
    setup.publish((0..1_500).map(|n| format!("stuck {n}")));
    setup.publish(["free 0", "free 1"]);
    let counts = setup
        .consumer()
        .attempts(3)
        .in_order_of(key)
        .dead_letters_release_keys()
        .run(async |tx: &mut Tx, message: &Message| {
            if message.payload == b"stuck 0" {
                return Err::<(), BoxError>("test failure".into());
            }
            write(tx, message);
            Ok(())
        });
    let counts = counts.await.unwrap();
    assert_eq!((counts.processed, counts.dead), (1_501, 1), "{counts:?}");
    assert_eq!(setup.find("stuck 0").await.unwrap().state, PendingState::Dead);
    let effects = setup.store().effects();
    assert!(
        effects.iter().position(|effect| effect == "free 1") < effects.iter().position(|effect| effect == "stuck 1")
    );
    let stuck: Vec<&String> = effects.iter().filter(|effect| effect.starts_with("stuck")).collect();
    assert!(stuck.is_sorted_by_key(|name| name[6..].parse::<u32>().unwrap()));
}

/// Otherwise, the message would end the consumer at each delivery.
#[tokio::test(start_paused = true)]
async fn message_whose_key_panics_becomes_a_dead_letter() {
    let setup = Setup::new();
    setup.publish(["a 0", "bad", "a 1"]);
    let key = |message: &Message| {
        assert_ne!(message.payload, b"bad", "no customer");
        key(message)
    };
    let counts = setup.consumer().in_order_of(key).run(handle).await.unwrap();
    assert_eq!((counts.processed, counts.dead), (2, 1), "{counts:?}");
    let dead = setup.find("bad").await.unwrap();
    assert!(dead.error.contains("no customer"), "{}", dead.error);
}

/// For example, because of a constraint that the database checks at the commit. It does not say which message is to blame.
#[tokio::test(start_paused = true)]
async fn failed_commit_does_not_change_the_order() {
    let setup = Setup::new();
    setup.publish((0..4).map(|n| format!("a {n}")));
    // The commits of all messages, of 0 and 1, of 0, and of 1.
    let fails = Commit::Fails(ErrorKind::Handler);
    setup.store().next_commits([fails, fails, Commit::Succeeds, fails]);
    let counts = setup.consumer().batch(4).in_order_of(key).run(handle).await.unwrap();
    assert_eq!((counts.processed, counts.failed), (4, 1), "{counts:?}");
    assert_eq!(setup.store().effects(), ["a 0", "a 1", "a 2", "a 3"]);
}

/// The handler's `COMMIT` also stores the records of messages that it has not processed yet.
#[tokio::test(start_paused = true)]
async fn no_message_is_lost_if_a_handler_commits_and_fails() {
    let setup = Setup::new();
    setup.publish((0..4).map(|n| format!("a {n}")));
    let store = setup.store().clone();
    let consumer = setup.consumer().batch(4).in_order_of(key);
    let counts = consumer.run(async |tx: &mut Tx, message: &Message| {
        write(tx, message);
        if message.payload == b"a 1" {
            store.commit_in_handler(tx).await;
            return Err("test failure");
        }
        Ok(())
    });
    let counts = counts.await.unwrap();
    assert_eq!(counts.dead, 4, "{counts:?}");
    for n in 0..4 {
        let dead = setup.find(&format!("a {n}")).await.unwrap();
        assert!(dead.error.contains("ended the transaction"), "{}", dead.error);
    }
}

#[tokio::test(start_paused = true)]
async fn order_is_kept_whatever_fails() {
    for seed in 0..20 {
        let (setup, random) = (Setup::new(), Random::new(seed));
        setup.publish((0..150).map(|n| format!("{} {}", ["a", "b", "c"][n % 3], n / 3)));
        let (store, chance) = (setup.store().clone(), random.clone());
        let faults = tokio::spawn(async move {
            loop {
                tokio::time::sleep(chance.millis(300)).await;
                // Several in a row, so that the consumer gives up.
                let commit = [
                    Commit::IsUnknown,
                    Commit::Fails(ErrorKind::Busy),
                    Commit::Fails(ErrorKind::Conflict),
                    Commit::Fails(ErrorKind::Unavailable),
                ][chance.below(4) as usize];
                store.next_commits(vec![commit; 1 + chance.below(4) as usize]);
                store.set_down(chance.below(10) == 0);
            }
        });
        let consumer = setup.consumer().batch(1 + random.below(20) as usize).attempts(1_000);
        let consumer = consumer.backoff(Duration::from_millis(10), Duration::from_millis(500));
        let consumer = consumer.concurrency(1 + random.below(4) as usize);
        let counts = consumer.in_order_of(key).run(async |tx: &mut Tx, message: &Message| {
            tokio::time::sleep(random.millis(10)).await;
            write(tx, message);
            match random.below(30) {
                0 => Err(BoxError::from("test failure")),
                1 => Err(DriverError(ErrorKind::Conflict).into()),
                2 => Err(DriverError(ErrorKind::Unavailable).into()),
                _ => Ok(()),
            }
        });
        let counts = counts.await.unwrap();
        faults.abort();
        let effects = setup.store().effects();
        for key in ["a", "b", "c"] {
            let of_key: Vec<&String> = effects.iter().filter(|effect| effect.starts_with(key)).collect();
            let expected: Vec<String> = (0..50).map(|n| format!("{key} {n}")).collect();
            assert_eq!(of_key, expected.iter().collect::<Vec<_>>(), "seed {seed}, {counts:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn order_is_kept_by_two_consumers_that_crash() {
    for seed in 0..10 {
        let (setup, random) = (Setup::new(), Random::new(seed));
        let published: Vec<String> = (0..300).map(|n| format!("{} {n}", n % 7)).collect();
        setup.publish(&published);
        let process = async || loop {
            let consumer = setup
                .consumer()
                .batch(1 + random.below(9) as usize)
                .concurrency(3)
                .attempts(1_000);
            let running = consumer.in_order_of(key).run(async |tx: &mut Tx, message: &Message| {
                tokio::time::sleep(random.millis(30)).await;
                write(tx, message);
                if random.below(20) == 0 {
                    Err("test failure")
                } else {
                    Ok(())
                }
            });
            if let Ok(counts) = tokio::time::timeout(random.millis(600), running).await {
                return assert_eq!(counts.unwrap().out_of_order, 0);
            }
        };
        tokio::join!(process(), process());
        let by_key = |mut names: Vec<String>| {
            names.sort_by_key(|name| name.as_bytes()[0]);
            names
        };
        assert_eq!(by_key(setup.store().effects()), by_key(published), "seed {seed}");
    }
}

#[tokio::test(start_paused = true)]
async fn busy_key_returns_to_the_direct_path_after_a_failure() {
    let setup = Setup::new();
    let publisher = setup.clone();
    let publishing = async move {
        for n in 0..3_000 {
            publisher.publish([format!("a {n}")]);
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        publisher.done().await;
    };
    let from_the_store = Mutex::new(0);
    let consumer = setup.consumer().until(publishing).batch(100).in_order_of(key);
    let counts = consumer.run(async |tx: &mut Tx, message: &Message| {
        tokio::time::sleep(Duration::from_millis(1)).await;
        *from_the_store.lock().unwrap() += usize::from(message.token != 0);
        write(tx, message);
        if message.payload == b"a 5" && message.attempt == 1 {
            Err("test failure")
        } else {
            Ok(())
        }
    });
    assert_eq!(counts.await.unwrap().failed, 1);
    assert_eq!(
        setup.store().effects(),
        (0..3_000).map(|n| format!("a {n}")).collect::<Vec<_>>()
    );
    // The pause before the retry lasts for at most 500 messages.
    let from_the_store = *from_the_store.lock().unwrap();
    assert!(from_the_store < 1_000, "{from_the_store}");
}

#[tokio::test(start_paused = true)]
async fn message_that_cannot_be_parked_blocks_only_its_key() {
    for batch in [1, 10] {
        let setup = Setup::new();
        setup.publish(["a huge", "a 1", "a 2", "a 3", "b 0"]);
        let consumer = setup.consumer().batch(batch).in_order_of(key);
        let counts = consumer.run(async |tx: &mut Tx, message: &Message| {
            write(tx, message);
            if message.payload == b"a huge" && message.attempt <= 3 {
                Err("test failure")
            } else {
                Ok(())
            }
        });
        assert_eq!(counts.await.unwrap().not_stored, 3);
        assert_eq!(setup.store().effects(), ["b 0", "a huge", "a 1", "a 2", "a 3"]);
    }
}
