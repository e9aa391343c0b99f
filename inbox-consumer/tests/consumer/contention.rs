//! Transactions that conflict with others, or wait for a lock in vain.

use std::cell::Cell;
use std::time::Duration;

use futures_util::future::join_all;
use inbox_consumer::Consumer;
use inbox_core::{BoxError, Error, ErrorKind, Message, NewMessage, Transactions};
use inbox_test_support::warnings;
use tokio::time::{Instant, sleep};

use crate::order::key;
use crate::store::{Commit, DriverError, Setup, Tx, handle, write};

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
const TRANSACTION: Duration = Duration::from_millis(10);

/// Fails for messages that begin with `held`, as long as a crashed process would hold their row.
struct HeldRow {
    kind: ErrorKind,
    until: Instant,
}

impl HeldRow {
    fn new(kind: ErrorKind) -> Self {
        let until = Instant::now() + 90 * SECOND;
        Self { kind, until }
    }

    async fn write(&self, tx: &mut Tx, message: &Message) -> Result<(), DriverError> {
        sleep(Duration::from_millis(1)).await;
        if message.payload.starts_with(b"held") && Instant::now() < self.until {
            return Err(DriverError(self.kind));
        }
        write(tx, message);
        Ok(())
    }
}

/// A row of a store with optimistic transactions: of those that overlap, only the first succeeds.
#[derive(Default)]
struct HotRow {
    version: Cell<u32>,
    runs: Cell<u32>,
}

impl HotRow {
    async fn change(&self, duration: Duration) -> Result<(), DriverError> {
        self.runs.set(self.runs.get() + 1);
        let read = self.version.get();
        sleep(duration).await;
        if self.version.get() != read {
            return Err(DriverError(ErrorKind::Conflict));
        }
        self.version.set(read + 1);
        Ok(())
    }
}

/// Returns ten messages for the held row, and then ten others. The first word is the ordering key.
fn held_and_free() -> Vec<String> {
    let names = |key| (0..10).map(move |n| format!("{key} {n}"));
    names("held").chain(names("free")).collect()
}

/// Asserts that the free messages have not waited for the held ones.
fn assert_free_first(setup: &Setup, is_ordered: bool, case: &str) {
    let (mut effects, mut expected) = (setup.store().effects(), held_and_free());
    expected.rotate_left(10);
    if !is_ordered {
        effects.chunks_mut(10).for_each(<[String]>::sort);
    }
    assert_eq!(effects, expected, "{case}");
}

#[tokio::test(start_paused = true)]
async fn held_row_costs_no_attempt_and_stops_no_other_message() {
    for kind in [ErrorKind::Conflict, ErrorKind::Busy] {
        for (batch, is_ordered) in [(1, false), (1, true), (8, false), (8, true)] {
            let (setup, row) = (Setup::new(), HeldRow::new(kind));
            setup.publish(held_and_free());
            let mut consumer = setup.consumer().attempts(1).batch(batch);
            if is_ordered {
                consumer = consumer.in_order_of(key);
            }
            let counts = consumer.run(async |tx, message| row.write(tx, message).await);
            let case = format!("{kind}, batches of {batch}, ordered: {is_ordered}");
            assert_eq!(counts.await.unwrap().failed, 0, "{case}");
            assert_free_first(&setup, is_ordered, &case);
            assert!(row.until.elapsed() < 10 * SECOND, "{case}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn held_row_costs_messages_from_the_store_no_attempt() {
    for (batch, is_ordered) in [(1, false), (1, true), (8, false), (8, true)] {
        let (setup, row) = (Setup::new(), HeldRow::new(ErrorKind::Conflict));
        let mut tx = setup.store().begin().await.unwrap();
        for name in held_and_free() {
            let mut message = NewMessage::new(&name, name.as_str()).unwrap();
            message.ordering_key = is_ordered.then(|| key(&message.message));
            setup.inbox.enqueue(&mut tx, message).await.unwrap();
        }
        setup.store().commit(tx).await.unwrap();
        let done = setup.clone();
        let consumer = Consumer::from_store(setup.inbox.clone()).until(async move { done.done().await });
        let consumer = consumer.attempts(1).batch(batch);
        let counts = consumer.run(async |tx, message| row.write(tx, message).await);
        let (counts, case) = (counts.await.unwrap(), format!("{batch}, ordered: {is_ordered}"));
        assert_eq!((counts.failed, counts.lost_leases), (0, 0), "{case}");
        assert_free_first(&setup, is_ordered, &case);
    }
}

#[tokio::test(start_paused = true)]
async fn handler_for_whole_batches_gets_the_others_without_the_held_messages() {
    let (setup, row) = (Setup::new(), HeldRow::new(ErrorKind::Conflict));
    setup.publish(held_and_free());
    let consumer = setup.consumer().attempts(1).batch(20);
    let counts = consumer.run_batches(async |tx: &mut Tx, messages: &[&Message]| {
        for message in messages {
            row.write(tx, message).await?;
        }
        Ok::<_, DriverError>(())
    });
    assert_eq!(counts.await.unwrap().failed, 0);
    assert_free_first(&setup, false, "whole batches");
}

#[tokio::test(start_paused = true)]
async fn messages_that_wait_long_for_their_lock_leave_time_to_the_others() {
    let (setup, row) = (Setup::new(), HeldRow::new(ErrorKind::Busy));
    setup.publish(held_and_free());
    let consumer = setup.consumer().attempts(1).prefetch(20);
    let counts = consumer.run(async |tx, message| {
        let result = row.write(tx, message).await;
        if result.is_err() {
            sleep(2 * SECOND).await;
        }
        result
    });
    assert_eq!(counts.await.unwrap().failed, 0);
    assert_free_first(&setup, false, "slow lock timeouts");
}

#[tokio::test(start_paused = true)]
async fn leased_step_is_not_repeated_after_conflicts() {
    let (setup, row, steps) = (Setup::new(), HeldRow::new(ErrorKind::Conflict), Cell::new(0));
    setup.publish(held_and_free());
    let consumer = setup.consumer().attempts(1).prepare(async |_: &Message| {
        steps.set(steps.get() + 1);
        Ok::<_, BoxError>(())
    });
    let counts = consumer
        .leased(10 * SECOND)
        .run(async |tx, message, &()| row.write(tx, message).await);
    assert_eq!((counts.await.unwrap().failed, steps.get()), (0, 20));
    assert_free_first(&setup, false, "leased");
}

#[tokio::test(start_paused = true)]
async fn conflicts_and_busy_locks_at_the_commit_cost_no_attempt() {
    for (kind, batch) in [(ErrorKind::Conflict, 1), (ErrorKind::Conflict, 4), (ErrorKind::Busy, 4)] {
        let setup = Setup::new();
        setup.publish(["a", "b", "c", "d"]);
        setup.store().next_commits([Commit::Fails(kind); 40]);
        let counts = setup.consumer().attempts(1).batch(batch).run(handle).await.unwrap();
        assert_eq!((counts.processed, counts.failed), (4, 0));
    }
}

#[tokio::test(start_paused = true)]
async fn conflicts_that_never_end_use_an_attempt_every_two_minutes() {
    for kind in [ErrorKind::Conflict, ErrorKind::Busy] {
        let (setup, began, runs) = (Setup::new(), Instant::now(), Cell::new(0));
        setup.publish(["held"]);
        let run = setup.consumer().attempts(2).run(async |_, _| {
            runs.set(runs.get() + 1);
            Err(DriverError(kind))
        });
        let test = async { assert_eq!(run.await.unwrap().failed, 2) };
        assert_eq!(
            warnings("code=transaction_keeps_conflicting", test).await.len(),
            2,
            "one per attempt"
        );
        assert!((4 * MINUTE..5 * MINUTE).contains(&began.elapsed()), "{kind}");
        assert!(runs.get() < 200, "{} runs", runs.get());
        let dead = setup.find("held").await.unwrap();
        assert!(dead.error.contains(&format!("driver: {kind}")), "{}", dead.error);
    }
}

#[tokio::test(start_paused = true)]
async fn outage_does_not_count_towards_the_two_minutes() {
    let (setup, runs) = (Setup::new(), Cell::new(0));
    setup.publish(["one"]);
    let counts = setup.consumer().attempts(1).run(async |_, _| {
        runs.set(runs.get() + 1);
        if runs.get() == 5 {
            let store = setup.store().clone();
            store.set_down(true);
            tokio::spawn(async move {
                sleep(3 * MINUTE).await;
                store.set_down(false);
            });
        }
        if runs.get() < 10 {
            return Err(DriverError(ErrorKind::Conflict));
        }
        Ok(())
    });
    assert_eq!(counts.await.unwrap().failed, 0);
}

#[tokio::test(start_paused = true)]
async fn conflict_after_which_effects_may_be_stored_is_not_run_again() {
    for kind in [ErrorKind::Conflict, ErrorKind::Busy] {
        let (setup, runs) = (Setup::new(), Cell::new(0));
        setup.publish(["one"]);
        let counts = setup.consumer().run(async |_, _| {
            runs.set(runs.get() + 1);
            Err(Error::new(kind, "test").with_possible_effects())
        });
        assert_eq!((counts.await.unwrap().dead, runs.get()), (1, 1), "{kind}");
    }
}

#[tokio::test(start_paused = true)]
async fn rivals_for_one_row_waste_few_transactions() {
    for (consumers, workers) in [(1, 8), (1, 32), (8, 1), (4, 4)] {
        let (setup, row, began) = (Setup::new(), HotRow::default(), Instant::now());
        setup.publish((0..500).map(|n| n.to_string()));
        let run = |_| {
            let consumer = setup.consumer().attempts(1).concurrency(workers);
            consumer.run(async |_, _| row.change(TRANSACTION).await)
        };
        join_all((0..consumers).map(run)).await;
        let case = format!(
            "{consumers} x {workers}: {} runs in {:?}",
            row.runs.get(),
            began.elapsed()
        );
        assert_eq!(row.version.get(), 500, "{case}");
        assert!(
            row.runs.get() < 900 && began.elapsed() < 2 * 500 * TRANSACTION,
            "{case}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn all_workers_return_after_the_contention_and_stay_despite_rare_conflicts() {
    let (setup, row) = (Setup::new(), HotRow::default());
    setup.publish((0..100).map(|n| format!("hot {n}")));
    setup.publish((0..1_000).map(|n| format!("calm {n}")));
    let (runs, running, fewest) = (Cell::new(0), Cell::new(0), Cell::new(u32::MAX));
    let counts = setup.consumer().concurrency(8).run(async |_, message| {
        if message.payload.starts_with(b"hot") {
            return row.change(TRANSACTION).await;
        }
        let run = runs.replace(runs.get() + 1);
        running.set(running.get() + 1);
        sleep(TRANSACTION / 2).await;
        if (400..900).contains(&run) {
            fewest.set(fewest.get().min(running.get()));
        }
        sleep(TRANSACTION / 2).await;
        running.set(running.get() - 1);
        if run % 50 == 49 {
            return Err(DriverError(ErrorKind::Conflict));
        }
        Ok(())
    });
    assert_eq!(counts.await.unwrap().failed, 0);
    assert!(fewest.get() >= 6, "only {} ran at once", fewest.get());
}

#[tokio::test(start_paused = true)]
async fn slow_handler_does_not_stop_a_consumer_that_contention_has_slowed_down() {
    let (setup, row) = (Setup::new(), HotRow::default());
    setup.publish((0..40).map(|n| if n == 20 { "slow".into() } else { n.to_string() }));
    let counts = setup.consumer().concurrency(4).run(async |tx, message| {
        write(tx, message);
        if message.payload == b"slow" {
            sleep(50 * SECOND).await;
            return Ok(());
        }
        row.change(TRANSACTION).await
    });
    assert_eq!(counts.await.unwrap().processed, 40);
    assert_eq!(setup.store().effects()[39], "slow");
}
