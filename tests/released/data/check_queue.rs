//! Reads the lanes, notes, outcomes and group state that `write_queue.rs` has stored, and processes the messages. The
//! tests of each store run this on their fixture.

use std::time::Duration;

use inbox_consumer::{Broker, Consumer, IdSource, Route};
use inbox_core::for_consumers::queue::StartMark;
use inbox_core::for_consumers::state::{GroupState, OldCollisions};
use inbox_core::{ErrorKind, Inbox, MessageId, Pending, PendingMessage, PendingState, Priority, Transactions, Upkeep};

use crate::check::make_due;
use crate::queue::{
    BLOCKED, ERROR, LANES, MARKED, OTHER_SOURCE, OUTCOMES, Queue, Runs, SKIPPED, SOURCE, SUBJECTS, THROTTLED, TOPICS,
    deliver, enqueue, find, job, jobs, routes, run_until,
};

/// `store` contains the fixture.
pub(crate) async fn open_whole_and_continue<S: Transactions + Pending + Upkeep + Clone>(store: S) {
    let inbox = |group| Inbox::new(store.clone(), group).unwrap();
    let all = async {
        jobs_keep_their_lanes(&inbox(LANES), &inbox("new-lanes")).await;
        backlog_runs(&inbox(THROTTLED)).await;
        skipped_jobs_run_with_their_route(&inbox(SKIPPED)).await;
        retry_runs_with_its_source(&inbox(OTHER_SOURCE)).await;
        marked_job_runs(&inbox(MARKED)).await;
        dead_letter_blocks_its_key_until_it_is_retried(&inbox(BLOCKED)).await;
        records_keep_their_outcomes(&inbox(OUTCOMES)).await;
        group_keeps_its_state(&inbox(SUBJECTS)).await;
        for group in [SUBJECTS, TOPICS] {
            only_another_subject_is_another_message(&inbox(group)).await;
        }
    };
    let timeout = Duration::from_secs(300);
    tokio::time::timeout(timeout, Box::pin(all)).await.unwrap();
}

/// Runs `consumer` until `count` messages have run and only `left` are pending. Returns their ids in order.
async fn run<B: Broker, S: Transactions + Pending>(
    consumer: Consumer<B, S>,
    inbox: &Inbox<S>,
    route: impl Into<Route>,
    (count, left): (usize, usize),
) -> Vec<String> {
    let runs = Runs::default();
    let watched = Runs::clone(&runs);
    let is_done = move |all: &[PendingMessage]| watched.lock().unwrap().len() >= count && all.len() <= left;
    run_until(consumer, routes(route, &runs), inbox, is_done).await.unwrap();
    runs.lock().unwrap().clone()
}

/// Runs at least `count` messages in a consumer without a broker, until none is pending.
async fn work_off<S: Transactions + Pending>(inbox: &Inbox<S>, route: impl Into<Route>, count: usize) -> Vec<String> {
    make_due(inbox).await;
    run(Consumer::from_store(inbox.clone()), inbox, route, (count, 0)).await
}

async fn jobs_keep_their_lanes<S: Transactions + Pending>(stored: &Inbox<S>, new: &Inbox<S>) {
    enqueue(new, jobs()).await;
    for job in jobs() {
        let id = &job.message.original_id;
        let (stored, new) = (find(stored, id).await, find(new, id).await);
        assert_eq!(stored.priority(), job.priority);
        assert_eq!(stored.read_notes().tenant, new.read_notes().tenant, "{id}");
        assert_eq!(stored.lane, new.lane, "{id}");
    }
    let mut runs = work_off(stored, "orders", 7).await;
    // The order within a priority is not defined.
    for priority in [0..2, 2..5, 5..7] {
        runs[priority].sort();
    }
    assert_eq!(runs, ["high", "high-acme", "acme", "globex", "normal", "low", "timer"]);
}

async fn backlog_runs<S: Transactions + Pending>(inbox: &Inbox<S>) {
    let waiting = inbox.list_pending(None, None, 1).await.unwrap().remove(0);
    assert!(waiting.is_throttled() && waiting.priority() == Priority::High);
    let route = Route::subject("orders").rate_limit(1, Duration::from_millis(100));
    assert_eq!(work_off(inbox, route, 1).await, [waiting.message.original_id]);
}

async fn skipped_jobs_run_with_their_route<S: Transactions + Pending>(inbox: &Inbox<S>) {
    assert!(find(inbox, "order-1").await.lane.ends_with("________"));
    for id in ["order-1", "order-2"] {
        assert!(find(inbox, id).await.is_skipped(), "{id}");
    }
    let mut runs = work_off(inbox, "orders", 2).await;
    runs.sort();
    assert_eq!(runs, ["order-1", "order-2"]);
}

async fn retry_runs_with_its_source<S: Transactions + Pending>(inbox: &Inbox<S>) {
    let retry = find(inbox, "order-1").await;
    assert!(retry.is_skipped());
    assert_eq!(retry.source().as_deref(), Some(SOURCE));
    let failures = retry.failures();
    assert!(
        failures.iter().map(|failure| failure.attempt).eq([1, 2]),
        "{failures:?}"
    );
    assert!(failures.iter().all(|failure| failure.error.contains(ERROR)));

    make_due(inbox).await;
    let consumer = Consumer::new(Queue::of(OTHER_SOURCE), inbox.clone());
    assert_eq!(run(consumer, inbox, "orders", (1, 0)).await, ["order-1"]);
}

async fn marked_job_runs<S: Transactions + Pending>(inbox: &Inbox<S>) {
    let notes = find(inbox, "order-1").await.read_notes();
    assert_eq!(notes.mark, Some(StartMark::Watched));
    assert_eq!(work_off(inbox, "orders", 1).await, ["order-1"]);
}

async fn dead_letter_blocks_its_key_until_it_is_retried<S: Transactions + Pending>(inbox: &Inbox<S>) {
    let dead = find(inbox, "order-1").await;
    assert!(dead.state == PendingState::Dead && dead.blocks_key && dead.is_poison());
    let consumer = || Consumer::new(Queue::of(BLOCKED), inbox.clone()).in_order_of(|_| "customer-1".into());

    // If the key were free, its older message would be dequeued no later than this job.
    make_due(inbox).await;
    enqueue(inbox, [job("other").ordering_key("customer-2")]).await;
    let worker = Consumer::from_store(inbox.clone()).adopt_source(SOURCE);
    assert_eq!(run(worker, inbox, "orders", (1, 2)).await, ["other"]);

    inbox.retry_checked(dead.message.id).await.unwrap();
    assert_eq!(run(consumer(), inbox, "orders", (2, 0)).await, ["order-1", "order-2"]);
}

async fn records_keep_their_outcomes<S: Upkeep + Transactions>(inbox: &Inbox<S>) {
    for (id, failures) in [("canceled", 0), ("ignored", 0), ("failure_handled", 1)] {
        let record = inbox.find(MessageId::new(id).unwrap()).await.unwrap().unwrap();
        assert_eq!(record.resolution.as_str(), id);
        assert_eq!(record.resolution.failures().len(), failures, "{id}");
    }
}

async fn group_keeps_its_state<S: Transactions + Pending>(inbox: &Inbox<S>) {
    let collisions = GroupState::of(inbox).read::<OldCollisions>().await.unwrap();
    assert_eq!(collisions.get().unwrap(), Some(OldCollisions::None));

    let mut queue = Queue::of(SUBJECTS);
    queue.broker = queue.broker.ids(IdSource::header("Event-Id"));
    let (consumer, routes) = (Consumer::new(queue, inbox.clone()), routes("orders", &Runs::default()));
    let error = run_until(consumer, routes, inbox, |_| false).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidInput, "{error}");
}

async fn only_another_subject_is_another_message<S: Transactions + Pending>(inbox: &Inbox<S>) {
    let runs = Runs::default();
    deliver(inbox, &["orders", "refunds"], &runs).await;
    assert!(runs.lock().unwrap().is_empty());
    let pending = inbox.list_pending(None, None, 10).await.unwrap();
    let found: Vec<_> = pending.iter().map(|one| (&*one.message.subject, one.state)).collect();
    assert_eq!(found, [("refunds", PendingState::Dead)]);
}
