//! Errors that look like a fault of the store, although a message causes them. `tests/system/own_faults.rs` has real servers.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use inbox_consumer::{Consumer, ConsumerCounts, MemoryBroker, Routes, Status};
use inbox_core::{BoxError, Error, ErrorKind, Message, MessageId};
use inbox_test_support::{Logs, warnings};
use parking_lot::Mutex;
use tokio::time::{advance, sleep};

use crate::store::{Commit, Setup, Store, Tx, write};
use crate::timers::{MINUTE, SECOND};

/// What happens to each run of a message whose payload begins with `bad`.
#[derive(Debug, Clone, Copy)]
enum Fault {
    NoSpaceAfter(Duration),
    FailedCommit(ErrorKind),
}

const NO_SPACE: Fault = Fault::NoSpaceAfter(Duration::ZERO);

struct Application {
    setup: Setup,
    fault: Mutex<Option<Fault>>,
    steps: Mutex<Vec<String>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Steps {
    None,
    Plain,
    Leased,
}

impl Application {
    fn new(fault: Fault, bad_messages: usize) -> Arc<Self> {
        let setup = Setup::new();
        setup.publish((0..bad_messages).map(|number| format!("bad {number}")));
        Arc::new(Self {
            setup,
            fault: Mutex::new(Some(fault)),
            steps: Mutex::default(),
        })
    }

    fn consumer(&self) -> Consumer<MemoryBroker, Store> {
        Consumer::new(self.setup.broker.clone(), self.setup.inbox.clone())
    }

    fn routes(self: &Arc<Self>, steps: Steps) -> Routes<Tx, Arc<Self>> {
        let routes = Routes::new(Arc::clone(self));
        match steps {
            Steps::None => routes.on("orders", handle),
            Steps::Plain => routes.on_prepared("orders", step, handle),
            Steps::Leased => routes.on_prepared("orders", step, handle).leased(MINUTE),
        }
    }

    /// Runs a consumer with a good message every two seconds. From `settled` on, it is ready and keeps up with them.
    async fn run_with_traffic(
        self: &Arc<Self>,
        consumer: Consumer<MemoryBroker, Store>,
        steps: Steps,
        settled: usize,
    ) -> ConsumerCounts {
        let status = consumer.status();
        let setup = self.setup.clone();
        let traffic = async move {
            for number in 1..=100 {
                setup.publish([format!("good {number}")]);
                sleep(2 * SECOND).await;
                if number >= settled {
                    assert_eq!(setup.store().effects().len(), number, "{steps:?}");
                    assert_eq!(status.get(), Status::Working, "{steps:?}, {number}");
                }
            }
        };
        consumer.until(traffic).run_parallel(self.routes(steps)).await.unwrap()
    }
}

async fn step(text: String, application: &Arc<Application>) -> Result<String, BoxError> {
    application.steps.lock().push(text.clone());
    Ok(text)
}

async fn handle(tx: &mut Tx, text: String, application: &Arc<Application>, message: &Message) -> Result<(), BoxError> {
    let fault = application.fault.lock().filter(|_| text.starts_with("bad"));
    match fault {
        Some(Fault::NoSpaceAfter(time)) => {
            sleep(time).await;
            return Err(Error::transient(io::Error::from(io::ErrorKind::StorageFull)).into());
        }
        Some(Fault::FailedCommit(kind)) => application.setup.store().next_commits([Commit::Fails(kind)]),
        None => write(tx, message),
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn messages_that_are_too_large_are_named_and_wait_while_others_pass() {
    for (steps, batch) in [(Steps::None, 1), (Steps::Plain, 4), (Steps::Leased, 1)] {
        let (logs, _collecting) = Logs::warnings();
        let application = Application::new(NO_SPACE, 12);
        let consumer = application.consumer().concurrency(4).batch(batch).attempts(2);
        let counts = application.run_with_traffic(consumer, steps, 4).await;
        assert_eq!((counts.failed, counts.dead), (0, 0), "{steps:?}");
        let expected_steps = if steps == Steps::None { 0 } else { 100 + 12 };
        assert_eq!(application.steps.lock().len(), expected_steps);
        for number in 0..12 {
            let id = format!("id=\"bad {number}\"");
            let named = logs.count_lines(&["code=store_full_for_message", "group=billing", &id]);
            assert_eq!(named, 1, "{id}, {steps:?}");
        }
    }
}

/// To the consumer, the good messages look like those whose handler writes nothing.
#[tokio::test(start_paused = true)]
async fn handlers_that_succeed_on_a_full_disk_cost_others_no_attempt_and_no_step() {
    let application = Application::new(NO_SPACE, 20);
    let consumer = application.setup.consumer().attempts(2);
    let disk = async {
        for number in 0..600 {
            application.setup.publish([format!("good {number}")]);
            sleep(SECOND).await;
        }
        *application.fault.lock() = None;
    };
    let (counts, ()) = tokio::join!(consumer.run_parallel(application.routes(Steps::Leased)), disk);
    let counts = counts.unwrap();
    assert_eq!((counts.processed, counts.failed), (620, 0));
    assert_eq!(application.steps.lock().len(), 620);
}

/// Together, they need more time than there is between their runs.
#[tokio::test(start_paused = true)]
async fn slow_messages_that_are_too_large_share_a_single_worker() {
    let application = Application::new(Fault::NoSpaceAfter(SECOND), 14);
    let consumer = application.consumer().attempts(1);
    let counts = application.run_with_traffic(consumer, Steps::Leased, 100).await;
    assert_eq!((counts.processed, counts.failed), (100, 0));
}

#[tokio::test(start_paused = true)]
async fn process_stays_ready_once_others_have_committed_between_the_failures() {
    let application = Application::new(NO_SPACE, 2);
    let consumer = application.consumer().attempts(1);
    let status = consumer.status();
    let setup = application.setup.clone();
    let watch = async move {
        sleep(12 * SECOND).await;
        assert_eq!(status.get(), Status::StoreUnavailable);
        setup.publish(["good"]);
        sleep(2 * MINUTE).await;
        assert_eq!(status.get(), Status::Working);
    };
    let counts = consumer.until(watch).run_parallel(application.routes(Steps::None));
    assert_eq!(counts.await.unwrap().failed, 0);
}

#[tokio::test(start_paused = true)]
async fn commits_without_effects_cost_no_attempt_on_a_full_disk() {
    let application = Application::new(NO_SPACE, 2);
    let consumer = application.consumer().attempts(1);
    let status = consumer.status();
    let setup = application.setup.clone();
    let id = MessageId::new("duplicate").unwrap();
    let outcome = setup.inbox.process(id, async |_| Ok::<_, BoxError>(())).await;
    assert!(outcome.unwrap().may_acknowledge());
    let traffic = async move {
        for number in 0..30 {
            setup.publish(["duplicate"]);
            for subject in ["views", "unknown", "mails"] {
                setup.broker.publish(subject, &format!("{subject} {number}"), "");
            }
            sleep(10 * SECOND).await;
            assert_eq!(status.get(), Status::StoreUnavailable);
        }
    };
    let routes = application.routes(Steps::None).ignore("views").ignore_unknown();
    let routes = routes.on_step("mails", async |(): ()| Ok::<(), BoxError>(()));
    let counts = consumer.until(traffic).run_parallel(routes).await.unwrap();
    assert_eq!((counts.processed, counts.duplicates, counts.failed), (90, 30, 0));
}

#[tokio::test(start_paused = true)]
async fn full_disk_lets_a_step_begin_every_five_seconds_and_none_again() {
    for (steps, has_keys) in [(Steps::Plain, false), (Steps::Plain, true), (Steps::Leased, true)] {
        let application = Application::new(NO_SPACE, 100);
        let mut consumer = application.setup.consumer().attempts(1);
        if has_keys {
            consumer = consumer.in_order_of(|message| message.original_id.clone());
        }
        let disk = async {
            sleep(MINUTE).await;
            let at_first = application.steps.lock().len();
            assert!(at_first <= 2 + 8 + 12, "{at_first}, {steps:?}, {has_keys}");
            sleep(2 * MINUTE).await;
            let later = application.steps.lock().len() - at_first;
            assert!((12..=26).contains(&later), "{later}, {steps:?}, {has_keys}");
            *application.fault.lock() = None;
        };
        let (counts, ()) = tokio::join!(consumer.run_parallel(application.routes(steps)), disk);
        let counts = counts.unwrap();
        assert_eq!((counts.processed, counts.failed), (100, 0));
        assert_eq!(application.steps.lock().len(), 100);
    }
}

/// A deferred trigger can fail with any code, or end its connection.
#[tokio::test(start_paused = true)]
async fn commits_that_fail_only_for_some_messages_are_no_outage() {
    use ErrorKind::{Busy, Denied, OutcomeUnknown, Unavailable};

    for kind in [Busy, Denied, OutcomeUnknown, Unavailable] {
        let application = Application::new(Fault::FailedCommit(kind), 0);
        application.setup.publish(["good 1", "bad 1", "bad 2", "bad 3"]);
        let run = async {
            let consumer = application.consumer().attempts(1);
            let counts = application.run_with_traffic(consumer, Steps::None, 1).await;
            assert_eq!(counts.dead, 3, "{kind}");
        };
        let outages = warnings("code=store_unavailable", run).await;
        assert!(outages.is_empty(), "{outages:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn lock_that_lets_nothing_commit_costs_no_attempt() {
    let application = Application::new(Fault::FailedCommit(ErrorKind::Busy), 0);
    application.setup.publish(["good", "bad"]);
    let consumer = application.consumer().attempts(1);
    let status = consumer.status();
    let watch = async move {
        sleep(5 * MINUTE).await;
        assert_eq!(status.get(), Status::StoreUnavailable);
    };
    let counts = consumer.until(watch).run_parallel(application.routes(Steps::None));
    assert_eq!(counts.await.unwrap().failed, 0);
}

/// Lets time pass, while no other task runs.
fn block_thread() {
    let _ = advance(75 * SECOND).now_or_never();
}

#[tokio::test(start_paused = true)]
async fn handler_that_blocks_until_its_transaction_is_ended_has_timed_out() {
    for (batch, concurrency) in [(2, 1), (1, 2)] {
        let mut setup = Setup::new();
        setup.broker = MemoryBroker::with_ack_deadline(60 * MINUTE);
        setup.publish(["neighbour", "blocks"]);
        let blocks = Mutex::new(0);
        let consumer = setup.consumer().attempts(1).batch(batch).concurrency(concurrency);
        let counts = consumer.run(async |tx: &mut Tx, message: &Message| {
            write(tx, message);
            if message.payload == b"blocks" {
                *blocks.lock() += 1;
                block_thread();
                let ended = vec![Commit::Fails(ErrorKind::Unavailable); concurrency];
                setup.store().next_commits(ended);
            } else {
                sleep(SECOND).await;
            }
            Ok::<(), BoxError>(())
        });
        assert_eq!(counts.await.unwrap().failed, 1);
        assert_eq!(blocks.into_inner(), 1);
        assert_eq!(setup.store().effects(), ["neighbour"]);
        let error = setup.find("blocks").await.unwrap().error;
        assert!(error.contains("`handler_timeout`"), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn handler_that_blocks_is_processed_once_if_its_commit_is_stored() {
    for commit in [Commit::Succeeds, Commit::IsUnknown] {
        let setup = Setup::new();
        setup.publish(["blocks"]);
        let consumer = setup.consumer().attempts(1);
        let counts = consumer.run(async |tx: &mut Tx, message: &Message| {
            write(tx, message);
            block_thread();
            setup.store().next_commits([commit]);
            Ok::<(), BoxError>(())
        });
        assert_eq!(counts.await.unwrap().dead, 0);
        assert_eq!(setup.store().effects(), ["blocks"]);
    }
}
