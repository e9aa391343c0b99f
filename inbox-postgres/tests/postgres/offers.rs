//! Who hears of a new message: a consumer in the enqueuing process, or every instance.
//!
//! Consumers poll early now and then, even with a long interval. So these tests also count the notifications.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use inbox_consumer::{Consumer, LiveStatus, Routes, Status};
use inbox_core::for_consumers::{self, Wakeup};
use inbox_core::uuid::Uuid;
use inbox_core::{BoxError, Inbox, NewMessage};
use inbox_test_support::eventually;
use sqlx::Acquire;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;

use crate::connections::Listening;
use crate::database::{Database, PostgresTx, Store, id, pool};

const POLL_INTERVAL: Duration = Duration::from_mins(1);
const WORKERS: usize = 2;
const SLOW_JOBS: usize = 60;

/// The instance that enqueues, and the three others.
const PRODUCER: usize = 0;
const OTHERS: [usize; 3] = [1, 2, 3];

/// For each handler run, the instance and the message's payload.
type Starts = watch::Sender<Vec<(usize, String)>>;

struct Fleet {
    database: Database,
    starts: Starts,
    /// Counts the notifications that reach other processes.
    notifications: Listening,
    markers: Listening,
    consumers: JoinSet<()>,
}

struct Instance {
    inbox: Inbox<Store>,
    shutdown: Arc<Notify>,
    status: LiveStatus,
}

impl Fleet {
    async fn new() -> Self {
        let database = Database::new(1).await;
        let observer = database.inbox_with(|builder| builder.sql_functions(true)).await;
        Self {
            starts: Starts::default(),
            notifications: Listening::begin(observer.store().clone(), "billing").await,
            markers: Listening::begin(observer.store().clone(), "markers").await,
            consumers: JoinSet::new(),
            database,
        }
    }

    /// Starts an instance with its own pool, and waits until it listens. A job with the subject `slow` never ends, and
    /// the producer has no route for the subject `new`.
    async fn start(&mut self, number: usize) -> Instance {
        let name = format!("{}-{number}", self.database.schema);
        let pool = pool(self.database.options().application_name(&name), 4).await;
        let inbox = Inbox::new(Store::new(pool), "billing").unwrap();
        let mut routes = Routes::new((number, self.starts.clone()))
            .on("quick", quick)
            .on("slow", slow);
        if number != PRODUCER {
            routes = routes.on("new", quick);
        }
        let shutdown = Arc::new(Notify::new());
        let consumer = Consumer::from_store(inbox.clone())
            .poll_interval(POLL_INTERVAL)
            .shutdown_timeout(2 * POLL_INTERVAL)
            .concurrency(WORKERS)
            .until(Arc::clone(&shutdown).notified_owned());
        let status = consumer.status();
        self.consumers
            .spawn(async { _ = consumer.run_parallel(routes).await.unwrap() });
        let listeners = format!(
            "SELECT count(*) FROM pg_stat_activity WHERE application_name = '{name}' AND query = 'LISTEN inbox_wakeups'"
        );
        eventually("the instance listens", async || {
            self.database.number(&listeners).await == 1
        })
        .await;
        Instance {
            inbox,
            shutdown,
            status,
        }
    }

    async fn start_others(&mut self) {
        for number in OTHERS {
            self.start(number).await;
        }
    }

    /// Waits until a job has started, and returns the number of its instance.
    async fn runner_of(&self, job: &str) -> usize {
        let find = || {
            self.starts
                .borrow()
                .iter()
                .find(|(_, name)| name == job)
                .map(|(number, _)| *number)
        };
        eventually("the job starts", async || find().is_some()).await;
        find().unwrap()
    }

    /// Returns the number of notifications since the last call. An instance sends them in order, so none is under way
    /// once its marker has arrived.
    async fn notifications_from(&self, instance: &Instance) -> usize {
        let markers = instance.inbox.for_group("markers").unwrap();
        enqueue(&markers, "quick", [Uuid::new_v4().to_string()]).await;
        self.markers.woken().await;
        self.notifications.take_calls()
    }

    /// Enqueues a job that the producer cannot run, and checks that another instance hears of it and runs it.
    async fn assert_hands_over(&mut self, producer: &Instance, subject: &str) {
        self.start_others().await;
        self.notifications_from(producer).await;
        enqueue(&producer.inbox, subject, ["job"]).await;
        self.notifications.woken().await;
        assert_ne!(self.runner_of("job").await, PRODUCER);
    }
}

async fn quick(_: &mut PostgresTx, payload: String, (number, starts): &(usize, Starts)) -> Result<(), BoxError> {
    starts.send_modify(|starts| starts.push((*number, payload)));
    Ok(())
}

async fn slow(tx: &mut PostgresTx, payload: String, state: &(usize, Starts)) -> Result<(), BoxError> {
    quick(tx, payload, state).await?;
    std::future::pending().await
}

fn job(name: &str, subject: &str) -> NewMessage {
    NewMessage::new(name, name.to_owned()).unwrap().subject(subject)
}

/// Enqueues the jobs in one transaction, and commits through the driver.
async fn enqueue(inbox: &Inbox<Store>, subject: &str, names: impl IntoIterator<Item: AsRef<str>>) {
    let mut tx = inbox.store().pool().begin().await.unwrap();
    for name in names {
        inbox.enqueue(&mut tx, job(name.as_ref(), subject)).await.unwrap();
    }
    tx.commit().await.unwrap();
}

/// On a loaded machine, an offer can time out. So this waits for one that does not.
#[tokio::test]
async fn idle_consumer_runs_its_own_message_without_a_notification() {
    let mut fleet = Fleet::new().await;
    let producer = fleet.start(PRODUCER).await;
    eventually("a job needs no notification", async || {
        let name = Uuid::new_v4().to_string();
        enqueue(&producer.inbox, "quick", [&name]).await;
        fleet.runner_of(&name).await;
        fleet.notifications_from(&producer).await == 0
    })
    .await;
}

/// On a loaded machine, this can miss a wait. So it tries until it sees two.
#[tokio::test]
async fn store_waits_again_for_a_transaction_that_outlasts_the_first_wait() {
    const SAMPLES: usize = 200;
    let mut fleet = Fleet::new().await;
    let producer = fleet.start(PRODUCER).await;
    let wait_start = format!(
        "SELECT coalesce(max(extract(epoch FROM query_start) * 1e6), 0)::bigint FROM pg_stat_activity
         WHERE application_name = '{}-{PRODUCER}' AND wait_event = 'advisory'",
        fleet.database.schema
    );
    eventually("the store waits twice", async || {
        let name = Uuid::new_v4().to_string();
        let mut tx = producer.inbox.store().pool().begin().await.unwrap();
        producer.inbox.enqueue(&mut tx, job(&name, "quick")).await.unwrap();
        let mut waits = HashSet::new();
        for _ in 0..SAMPLES {
            waits.insert(fleet.database.number(&wait_start).await);
        }
        tx.commit().await.unwrap();
        fleet.runner_of(&name).await;
        waits.remove(&0);
        waits.len() >= 2
    })
    .await;
}

#[tokio::test]
async fn four_instances_share_slow_jobs_from_one_transaction_or_many() {
    for per_transaction in [SLOW_JOBS, 1] {
        let mut fleet = Fleet::new().await;
        let producer = fleet.start(PRODUCER).await;
        fleet.start_others().await;
        let names: Vec<_> = (0..SLOW_JOBS).map(|number| number.to_string()).collect();
        for names in names.chunks(per_transaction) {
            enqueue(&producer.inbox, "slow", names).await;
        }
        fleet.notifications.woken().await;
        eventually("all four instances work", async || {
            let working: HashSet<usize> = fleet.starts.borrow().iter().map(|(number, _)| *number).collect();
            working.len() == 1 + OTHERS.len()
        })
        .await;
    }
}

#[tokio::test]
async fn saturated_instance_leaves_its_job_to_another() {
    let mut fleet = Fleet::new().await;
    let producer = fleet.start(PRODUCER).await;
    for name in (0..WORKERS).map(|worker| worker.to_string()) {
        enqueue(&producer.inbox, "slow", [&name]).await;
        fleet.runner_of(&name).await;
    }
    fleet.start_others().await;
    fleet.notifications_from(&producer).await;
    // On a loaded machine, the producer can prefetch a job before another instance responds.
    eventually("another instance starts a job", async || {
        enqueue(&producer.inbox, "quick", [Uuid::new_v4().to_string()]).await;
        fleet.notifications.woken().await;
        fleet.starts.borrow().iter().any(|(number, _)| *number != PRODUCER)
    })
    .await;
}

#[tokio::test]
async fn instance_that_is_shutting_down_leaves_its_job_to_another() {
    let mut fleet = Fleet::new().await;
    let producer = fleet.start(PRODUCER).await;
    enqueue(&producer.inbox, "slow", ["delays the shutdown"]).await;
    fleet.runner_of("delays the shutdown").await;
    producer.shutdown.notify_one();
    eventually("the shutdown begins", async || {
        producer.status.get() == Status::Stopping
    })
    .await;
    fleet.assert_hands_over(&producer, "quick").await;
}

#[tokio::test]
async fn instance_whose_consumer_was_dropped_leaves_its_job_to_another() {
    let mut fleet = Fleet::new().await;
    let producer = fleet.start(PRODUCER).await;
    fleet.consumers.shutdown().await;
    fleet.assert_hands_over(&producer, "quick").await;
}

#[tokio::test]
async fn instance_without_the_route_leaves_its_job_to_another() {
    let mut fleet = Fleet::new().await;
    let producer = fleet.start(PRODUCER).await;
    fleet.assert_hands_over(&producer, "new").await;
}

#[tokio::test]
async fn instance_without_the_route_notifies_again_when_the_job_is_due() {
    let mut fleet = Fleet::new().await;
    let producer = fleet.start(PRODUCER).await;
    // On a loaded machine, the two notifications can merge.
    eventually("a job causes two notifications", async || {
        fleet.notifications_from(&producer).await;
        enqueue(&producer.inbox, "new", [Uuid::new_v4().to_string()]).await;
        let mut count = 0;
        for _ in 0..5 {
            count += fleet.notifications_from(&producer).await;
        }
        count >= 2
    })
    .await;
}

#[tokio::test]
async fn handler_wakes_local_consumers_through_a_savepoint_and_without_notifications() {
    for (has_savepoint, has_wakeups) in [(true, true), (true, false), (false, false)] {
        let database = Database::new(4).await;
        let inbox = database.inbox_with(|builder| builder.wakeups(has_wakeups)).await;
        let (requests, wakeups) = (inbox.for_group("requests").unwrap(), for_consumers::wakeups(&inbox));
        let request = async |name| {
            let processed = requests.process(id(name), async |tx| {
                if has_savepoint {
                    let mut savepoint = tx.begin().await?;
                    inbox.enqueue(&mut savepoint, job(name, "quick")).await?;
                    savepoint.commit().await?;
                } else {
                    inbox.enqueue(tx, job(name, "quick")).await?;
                }
                assert_eq!(*wakeups.borrow(), Wakeup::Enqueued);
                Ok::<_, BoxError>(())
            });
            assert!(processed.await.unwrap().may_acknowledge());
        };
        request("before the consumer").await;
        assert_eq!(*wakeups.borrow(), Wakeup::Committed);

        let consumer = Consumer::from_store(inbox.clone()).poll_interval(2 * POLL_INTERVAL);
        let counts = consumer.counts();
        let work = async {
            eventually("the consumer has started", async || counts.get().processed == 1).await;
            request("beside the consumer").await;
            eventually("the job runs", async || counts.get().processed == 2).await;
        };
        crate::consumer::run_during(consumer.run(async |_, _| Ok::<_, BoxError>(())), work).await;
    }
}

#[tokio::test]
async fn job_from_a_sql_function_wakes_nobody() {
    let mut fleet = Fleet::new().await;
    let producer = fleet.start(PRODUCER).await;
    let wakeups = for_consumers::wakeups(&producer.inbox);
    let requests = producer.inbox.for_group("requests").unwrap();
    let processed = requests.process(id("request"), async |tx| {
        let enqueue = sqlx::query("SELECT inbox_enqueue('billing', $1, 'quick', 'job')");
        enqueue
            .bind(Uuid::new_v4().to_string())
            .execute(&mut **tx)
            .await
            .map(drop)
    });
    assert!(processed.await.unwrap().may_acknowledge());
    assert_eq!(fleet.notifications_from(&producer).await, 0);
    assert!(!wakeups.has_changed().unwrap());

    producer.inbox.wake_consumers();
    assert_eq!(fleet.runner_of("job").await, PRODUCER);
}
