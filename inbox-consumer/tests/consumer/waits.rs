//! Waits that the consumer cannot end get a warning, and ordinary ones do not.

use std::time::Duration;

use inbox_consumer::{Consumer, MemoryBroker, Status};
use inbox_core::{ErrorKind, MemoryInbox, MessageId, Pending, PendingMessage, Take, Transactions, WaitPolicy};
use inbox_test_support::{Logs, OneMessage};
use tokio::time::{Instant, sleep};

use crate::route_policies::{enqueue, message};
use crate::store::{DriverError, Effects, Setup, Store, Tx, handle};
use crate::timers::{Billing, MINUTE, SECOND, billing, effects, process};

type Process = Consumer<MemoryBroker, MemoryInbox<Effects>>;

pub(crate) fn consumer(inbox: &Billing) -> Process {
    process(inbox, &MemoryBroker::new()).poll_interval(5 * SECOND)
}

fn start(consumer: Process, time_per_job: Duration) {
    tokio::spawn(consumer.run(async move |tx, message| {
        sleep(time_per_job).await;
        handle(tx, message).await
    }));
}

/// Enqueues messages with one key, and takes them like a process that never renews their leases.
async fn abandon(inbox: &Billing, key: &str, count: u32) -> Vec<PendingMessage> {
    enqueue(
        inbox,
        (0..count).map(|n| message(key, &n.to_string()).ordering_key(key)),
    )
    .await;
    let take = Take::new(count, 30 * SECOND).per_key(count);
    inbox.store().take_batch(inbox.group(), &take).await.unwrap().messages
}

/// Returns the open transaction of another process with these messages.
pub(crate) async fn lock(inbox: &Billing, count: u32) -> Tx {
    let taken = abandon(inbox, "locked", count).await;
    let leases: Vec<_> = taken.iter().map(|pending| pending.message.lease()).collect();
    let mut tx = inbox.store().begin().await.unwrap();
    inbox
        .store()
        .settle_batch(&mut tx, inbox.group(), &leases)
        .await
        .unwrap();
    tx
}

/// Returns the warnings that the running consumers log in this time.
async fn warnings_within(time: Duration) -> Logs {
    let (warnings, _collecting) = Logs::warnings();
    sleep(time).await;
    warnings
}

async fn assert_no_warning_within(time: Duration) {
    let warnings = warnings_within(time).await;
    assert_eq!(warnings.count(""), 0, "{warnings:?}");
}

#[tokio::test(start_paused = true)]
async fn expired_lease_on_a_locked_row_is_named_while_it_lasts() {
    let inbox = billing();
    let tx = lock(&inbox, 1).await;
    enqueue(
        &inbox,
        [message("a", "behind").ordering_key("locked"), message("a", "free")],
    )
    .await;
    let consumer = consumer(&inbox).batch(100);
    let status = consumer.status();
    start(consumer, SECOND);
    assert_eq!(warnings_within(200 * SECOND).await.count("locked 0"), 1);
    assert!((4..=5).contains(&warnings_within(5 * MINUTE).await.count("code=lock_blocks_takeover")));
    assert_eq!((status.get(), effects(&inbox)), (Status::Working, vec!["free".into()]));

    drop(tx);
    assert_eq!(warnings_within(3 * MINUTE).await.count("code=lock_blocks_takeover"), 0);
    assert_eq!(effects(&inbox), ["free", "0", "behind"]);
}

#[tokio::test(start_paused = true)]
async fn locked_row_is_also_named_if_no_take_is_empty() {
    let inbox = billing();
    let _tx = lock(&inbox, 1).await;
    enqueue(&inbox, (0..100).map(|number| message("backlog", &number.to_string()))).await;
    start(consumer(&inbox), 5 * SECOND);
    assert_eq!(warnings_within(4 * MINUTE).await.count("locked 0"), 1);
}

#[tokio::test(start_paused = true)]
async fn own_wait_for_a_lock_is_named_while_it_lasts() {
    for (wait, words) in [
        (WaitPolicy::Wait, "code=transaction_keeps_conflicting"),
        (WaitPolicy::DontWait, "code=message_stays_in_flight"),
    ] {
        let mut store = Store::new();
        store.lock_timeout = Some(5 * SECOND);
        store.memory = store.memory.with_wait(wait);
        let setup = Setup::with(store);
        let mut tx = setup.store().begin().await.unwrap();
        assert!(
            setup
                .inbox
                .try_claim(&mut tx, MessageId::new("locked").unwrap())
                .await
                .unwrap()
                .is_new()
        );
        setup.publish(["locked", "free"]);
        let consumer = setup.consumer().in_order_of(|message| message.original_id.clone());
        let status = consumer.status();
        let running = tokio::spawn(consumer.run(handle));
        assert_eq!(warnings_within(2 * MINUTE).await.count(words), 1, "{words}");
        assert!(
            (2..=3).contains(&warnings_within(6 * MINUTE).await.count(words)),
            "{words}"
        );
        assert_eq!(status.get(), Status::Working);
        drop(tx);
        running.await.unwrap().unwrap();
        assert_eq!(setup.store().effects(), ["free", "locked"]);
    }
}

/// Starts a consumer whose every tenth message needs a table that is locked while `is_locked` says so.
fn start_beside_a_lock(workers: usize, batch: usize, is_locked: fn(Duration) -> bool) {
    let (setup, began) = (Setup::new(), Instant::now());
    setup.publish((0..700).map(|number| number.to_string()));
    let consumer = setup.consumer().concurrency(workers).batch(batch);
    tokio::spawn(consumer.run(async move |_, message| {
        sleep(SECOND / 5).await;
        if message.original_id.ends_with('0') && is_locked(began.elapsed()) {
            sleep(5 * SECOND).await;
            return Err(DriverError(ErrorKind::Busy));
        }
        Ok(())
    }));
}

#[tokio::test(start_paused = true)]
async fn lock_that_many_messages_need_is_named_within_30_seconds() {
    start_beside_a_lock(1, 1, |_| true);
    assert_eq!(warnings_within(30 * SECOND).await.count("code=lock_timeouts"), 1);
    assert!((1..=3).contains(&warnings_within(5 * MINUTE).await.count("code=lock_timeouts")));
}

#[tokio::test(start_paused = true)]
async fn lock_that_splits_batches_is_named_within_30_seconds() {
    start_beside_a_lock(1, 100, |_| true);
    assert_eq!(warnings_within(30 * SECOND).await.count("code=lock_timeouts"), 1);
}

#[tokio::test(start_paused = true)]
async fn short_locks_raise_no_alarm() {
    for workers in [1, 8] {
        start_beside_a_lock(workers, 1, |time| time.as_secs() % 40 < 4);
    }
    assert_no_warning_within(5 * MINUTE).await;
}

/// As on a SQL server, the lease is not renewed while the row is locked.
#[tokio::test(start_paused = true)]
async fn ten_minute_job_of_another_process_raises_no_alarm() {
    let inbox = billing();
    let _tx = lock(&inbox, 1).await;
    start(consumer(&inbox).handler_timeout(10 * MINUTE), SECOND);
    assert_no_warning_within(10 * MINUTE).await;
    assert!(warnings_within(3 * MINUTE).await.count("code=lock_blocks_takeover") > 0);
}

#[tokio::test(start_paused = true)]
async fn slow_batch_of_another_process_raises_no_alarm() {
    let inbox = billing();
    let _tx = lock(&inbox, 10).await;
    start(consumer(&inbox).batch(10), SECOND);
    assert_no_warning_within(10 * MINUTE).await;
    assert!(warnings_within(3 * MINUTE).await.count("code=lock_blocks_takeover") > 0);
}

#[tokio::test(start_paused = true)]
async fn backlog_raises_no_alarm() {
    let inbox = billing();
    abandon(&inbox, "interrupted", 20).await;
    enqueue(&inbox, (0..10).map(|n| message("new", &n.to_string()))).await;
    for _ in 0..2 {
        start(consumer(&inbox), 30 * SECOND);
    }
    assert_eq!(warnings_within(16 * MINUTE).await.count("code=lock_*"), 0);
    assert_eq!(effects(&inbox).len(), 30);
}

#[tokio::test(start_paused = true)]
async fn rate_limit_raises_no_alarm() {
    let inbox = billing();
    enqueue(&inbox, (0..20).map(|n| message("mail", &n.to_string()))).await;
    for _ in 0..2 {
        start(consumer(&inbox).rate_limit(1, MINUTE), SECOND);
    }
    assert_no_warning_within(6 * MINUTE).await;
    assert!((5..=7).contains(&effects(&inbox).len()));
}

#[tokio::test(start_paused = true)]
async fn pause_raises_no_alarm() {
    let inbox = billing();
    abandon(&inbox, "interrupted", 2).await;
    inbox.pause().await.unwrap();
    start(consumer(&inbox), SECOND);
    assert_eq!(warnings_within(6 * MINUTE).await.count("code=lock_*"), 0);
    inbox.resume().await.unwrap();
    assert_eq!(warnings_within(2 * MINUTE).await.count("code=lock_*"), 0);
    assert_eq!(effects(&inbox), ["0", "1"]);
}

#[tokio::test(start_paused = true)]
async fn expired_leases_behind_a_retry_raise_no_alarm() {
    let inbox = billing();
    let first = abandon(&inbox, "interrupted", 3).await.remove(0);
    let failed = inbox
        .store()
        .fail(&first.key(), first.message.token, "503", Some(10 * MINUTE))
        .await;
    assert!(failed.unwrap());
    start(consumer(&inbox), SECOND);
    assert_no_warning_within(9 * MINUTE).await;
    sleep(2 * MINUTE).await;
    assert_eq!(effects(&inbox), ["0", "1", "2"]);
}
