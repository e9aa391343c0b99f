//! [`kill_test`]: kills processes while they use a store, and checks that each effect is committed exactly once.

use std::env;
use std::io::{BufRead, BufReader, Read};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::ScopedJoinHandle;
use std::time::{Duration, Instant};

use inbox_core::uuid::Uuid;
use inbox_core::{LaneQuota, MessageId, PendingState, Result, Take};

use crate::Fixture;
use crate::applicability::is_embedded;
use crate::consumer::Consumer;
use crate::context::{Check, Context, Problem, effect_of, nth_id};
use crate::erased::erase;
use crate::key_value::NOT_REALLY_EMBEDDED;
use crate::run::block_on;

/// The environment variable that makes a process a worker. Its value is the database namespace and the number of the
/// worker's first message.
const WORKER_ENV: &str = "INBOX_KILL_TEST_WORKER";
const ACKNOWLEDGED: &str = "acknowledged ";
/// Starts the line in which a worker tells the parent process why it gave up.
const FAILED: &str = "worker failed: ";
const LEASE: Duration = Duration::from_millis(300);
const LANES: [&str; 2] = ["high", ""];

/// Kills processes while they use a store, and then checks that no effect (a handler's write) was lost or repeated.
///
/// Call this as the only statement of a `#[test]`. It runs that test again in child processes.
///
/// - `processes` is the number of children that run at a time. Pass 1 for an embedded database.
/// - `open` opens a namespace in the database, such as a file or schema, and creates it if necessary. It receives a
///   name made of lowercase letters, digits and `_`, and must open **the same namespace for the same name**. The parent
///   process calls `open` last, so the parent's fixture may remove the namespace.
///
/// The children process messages. For each message, they write an effect. If the store can queue messages, they also
/// enqueue a second message.
///
/// The test runs for five seconds, unless the `INBOX_KILL_TEST_SECONDS` environment variable sets another duration. It
/// never kills the database server, so it cannot show that commits survive a power failure.
///
/// # Panics
///
/// Panics if an effect is lost or repeated, if a child process exits on its own, or if the current thread is not named
/// after the test. Also panics if a database claims to be [embedded](inbox_key_value::KeyValue::is_embedded)
/// but a second process can use it.
pub fn kill_test<F: Fixture>(processes: usize, open: impl AsyncFn(&str) -> F) {
    let consumer = async move |namespace: &str| {
        Context::new(erase(open(namespace).await), false)
            .without_control_group()
            .consumer("kills")
            .await
    };
    if let Some((namespace, first)) = env::var(WORKER_ENV)
        .ok()
        .as_deref()
        .and_then(|text| text.split_once(' '))
    {
        // Exit when stdin closes. That happens when the parent test process ends, even if it is killed.
        std::thread::spawn(|| std::process::exit(std::io::stdin().read(&mut [0]).map_or(1, |_| 0)));
        let result = block_on(async { work(&consumer(namespace).await?, first.parse().unwrap_or(1)).await });
        if let Err(problem) = result {
            println!("{FAILED}{}", problem.got.replace('\n', " "));
        }
        std::process::exit(1);
    }
    let (namespace, acknowledged) = (format!("inbox_{}", Uuid::new_v4().simple()), AtomicU64::new(0));
    let seconds = env::var("INBOX_KILL_TEST_SECONDS").map_or(5, |text| text.parse().unwrap_or(5));
    let (end, test) = (Instant::now() + Duration::from_secs(seconds), std::thread::current());
    let test = test
        .name()
        .filter(|name| *name != "main")
        .unwrap_or_else(|| panic!("call `kill_test` in a #[test]"));
    let run_workers = || {
        let mut rounds = (0..u64::MAX).take_while(|round| *round < 3 || Instant::now() < end);
        rounds.try_for_each(|round| run_and_kill(test, &namespace, &acknowledged, round))
    };
    let results: Vec<Check> = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..processes).map(|_| scope.spawn(run_workers)).collect();
        let results = threads.into_iter().map(ScopedJoinHandle::join);
        results
            .map(|result| result.unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
            .collect()
    });
    if let Some(problem) = results.into_iter().find_map(Check::err) {
        fail(&problem);
    }
    let last = acknowledged.into_inner();
    let result = block_on(async {
        let consumer = consumer(&namespace).await?;
        let is_embedded = is_embedded(&consumer.cx).await?;
        assert!(
            !(is_embedded && admits_second_process(test, &namespace)),
            "{NOT_REALLY_EMBEDDED}"
        );
        verify(&consumer, last).await
    });
    if let Err(problem) = result {
        fail(&problem);
    }
}

fn fail(problem: &Problem) -> ! {
    let Problem { expected, got, .. } = problem;
    let likely_cause = problem.likely_cause.as_deref().unwrap_or(
        "`commit` returns before the transaction is stored, the record and the effect are committed separately, or \
         `open` does not return the same namespace for the same name",
    );
    panic!(
        "`kill_test` failed\n  case:         worker processes that are killed while they process messages\n  \
         expected:     {expected}\n  got:          {got}\n  likely cause: {likely_cause}"
    );
}

/// What a worker process reports on its standard output.
enum Event {
    Acknowledged(u64),
    Failed(String),
}

impl Event {
    fn parse(line: &str) -> Option<Self> {
        match line.split_once(FAILED) {
            Some((_, error)) => Some(Self::Failed(error.into())),
            None => line.split_once(ACKNOWLEDGED)?.1.parse().ok().map(Self::Acknowledged),
        }
    }
}

/// Spawns a worker process. Returns the child and an iterator over what it reports.
fn start(test: &str, namespace: &str, first: u64, errors: Stdio) -> (Child, impl Iterator<Item = Event> + use<>) {
    let spawn = || -> std::io::Result<Child> {
        let mut command = Command::new(env::current_exe()?);
        command
            .args([test, "--exact", "--nocapture", "--include-ignored"])
            .env(WORKER_ENV, format!("{namespace} {first}"));
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(errors)
            .spawn()
    };
    let mut child = spawn().unwrap_or_else(|error| panic!("cannot start the test again: {error}"));
    let lines = child
        .stdout
        .take()
        .into_iter()
        .flat_map(|output| BufReader::new(output).lines().map_while(std::io::Result::ok));
    (child, lines.filter_map(|line| Event::parse(&line)))
}

/// Returns whether a worker process can process a message while this process has the database open.
fn admits_second_process(test: &str, namespace: &str) -> bool {
    let (mut child, mut events) = start(test, namespace, 1, Stdio::null());
    let (sender, receiver) = std::sync::mpsc::channel();
    std::thread::spawn(move || sender.send(events.next()));
    // Use a timeout, because some databases make a second process wait for their lock instead of failing.
    let acknowledged = receiver.recv_timeout(Duration::from_secs(30));
    let _ = (child.kill(), child.wait());
    matches!(acknowledged, Ok(Some(Event::Acknowledged(_))))
}

fn run_and_kill(test: &str, namespace: &str, acknowledged: &AtomicU64, round: u64) -> Check {
    // Start a few messages before the last acknowledged one, to simulate a broker's redeliveries.
    let first = acknowledged.load(Ordering::Relaxed).saturating_sub(3).max(1);
    let (mut child, events) = start(test, namespace, first, Stdio::inherit());
    let mut is_killed = false;
    let mut failure = None;
    for (count, event) in (0..).zip(events) {
        match event {
            Event::Acknowledged(number) => _ = acknowledged.fetch_max(number, Ordering::Relaxed),
            Event::Failed(error) => failure = Some(error),
        }
        if count == 6 + round % 20 {
            std::thread::sleep(Duration::from_micros(round * 397 % 5_000));
            is_killed = child.kill().is_ok();
        }
    }
    let status = child.wait();
    let expected = "each worker to keep processing messages until it is killed";
    match failure {
        Some(error) => Err(
            Problem::new(expected, format!("a worker that stopped after {error}")).because(
                "the store reports a conflict or a leftover lock with an error kind that is not retryable, or several \
             processes cannot open or set up the database at once. For an embedded database, use 1 process",
            ),
        ),
        None if is_killed => Ok(()),
        None => {
            let status = status.map_or_else(|error| error.to_string(), |status| status.to_string());
            Err(
                Problem::new(expected, format!("a worker that exited on its own ({status})"))
                    .because("the store or the fixture panicked; see the worker's output above"),
            )
        }
    }
}

fn ids(number: u64) -> [MessageId; 2] {
    [nth_id(2 * number), nth_id(2 * number + 1)]
}

async fn work(consumer: &Consumer, first: u64) -> Check {
    for number in first..u64::MAX {
        while !consumer.cx.retry(|| deliver(consumer, number)).await? {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        println!("{ACKNOWLEDGED}{number}");
        consumer.cx.retry(|| run_enqueued(consumer)).await?;
    }
    Ok(())
}

/// Processes one delivery. Returns `true` if the message may be acknowledged, and `false` if it is in flight elsewhere.
async fn deliver(consumer: &Consumer, number: u64) -> Result<bool> {
    let ([id, second], store) = (ids(number), &consumer.store);
    let mut tx = store.begin().await?;
    let claim = consumer.try_claim(&mut tx, id.into()).await?;
    if !claim.is_new() {
        return store.rollback(tx).await.map(|()| claim.is_duplicate());
    }
    store.fixture.write_effect(&mut tx, &effect_of(id)).await?;
    if store.pending().is_some() {
        let mut message = consumer.message(second, PendingState::Waiting);
        message.ordering_key = (number % 2 == 0).then(|| (number % 6).to_string());
        message.lane = LANES[usize::from(number % 5 > 1)].into();
        store.enqueue(&mut tx, &message, Duration::ZERO).await?;
    }
    store.commit(tx).await.map(|()| true)
}

/// Dequeues and processes a few enqueued messages. Returns whether any were due.
async fn run_enqueued(consumer: &Consumer) -> Result<bool> {
    let Some(pending) = consumer.store.pending() else {
        return Ok(false);
    };
    let take = Take::new(3, LEASE).lanes(LANES.map(|lane| LaneQuota::new(lane, 2)));
    let taken = pending.take_batch(&consumer.group, &take).await?.messages;
    for message in &taken {
        let mut tx = consumer.store.begin().await?;
        let leases = [message.message.lease()];
        if pending.settle_batch(&mut tx, &consumer.group, &leases).await? != [None] {
            consumer
                .store
                .fixture
                .write_effect(&mut tx, &effect_of(message.message.id))
                .await?;
        }
        consumer.store.commit(tx).await?;
    }
    Ok(!taken.is_empty())
}

async fn verify(consumer: &Consumer, last: u64) -> Check {
    tokio::time::sleep(2 * LEASE).await;
    while consumer.cx.retry(|| run_enqueued(consumer)).await? {}
    let effects = if consumer.store.pending().is_some() { 2 } else { 1 };
    for id in (1..=last).flat_map(|number| ids(number).into_iter().take(effects)) {
        consumer.cx.expect_effects(id, 1).await?;
    }
    println!("each of {last} messages had its effects applied exactly once");
    Ok(())
}
