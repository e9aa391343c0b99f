//! Histories that look like a restore or a replay, and in which checkpoints must do no harm.

use std::cell::Cell;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use inbox_consumer::{Broker, Checkpointing, Consumer, ConsumerCounts, LiveCounts};
use inbox_core::{Checkpoint, Inbox, PendingState, Result};
use inbox_nats::JetStream;
use inbox_nats::async_nats;
use inbox_nats::async_nats::jetstream::consumer::pull::Config;
use inbox_nats::async_nats::jetstream::{self, stream};
use inbox_test_support::Logs;
use serde_json::json;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use crate::checkpoints::{DAY, durable, purge, without_context};
use crate::log::one;
use crate::{LOG_LEVELS, Server, Store, WAIT, assert_orders, inbox, write};

/// A consumer that runs in the background.
pub(crate) struct Process {
    counts: LiveCounts,
    stop: oneshot::Sender<()>,
    run: JoinHandle<Result<ConsumerCounts>>,
}

impl Process {
    pub(crate) fn start(consumer: Consumer<JetStream, Store>) -> Self {
        Self::pausing(consumer, || async {})
    }

    /// Its handler waits for `pause` before each message.
    fn pausing<F: Future<Output = ()> + Send + 'static>(
        consumer: Consumer<JetStream, Store>,
        pause: impl Fn() -> F + Clone + Send + Sync + 'static,
    ) -> Self {
        let (counts, (stop, stopped)) = (consumer.counts(), oneshot::channel());
        let consumer = consumer.until(async { stopped.await.unwrap_or_default() });
        let run = tokio::spawn(consumer.run(async move |tx, message| {
            pause().await;
            write(tx, message).await
        }));
        Self { counts, stop, run }
    }

    /// Waits until a checkpoint of the durable consumer is open and as wanted, or the process has ended.
    async fn until_checkpoint(&self, inbox: &Inbox<Store>, is_wanted: impl Fn(&Checkpoint) -> bool) {
        let start = Instant::now();
        while !self.run.is_finished() {
            let all = inbox.checkpoints().await.unwrap();
            if (all.iter()).any(|one| one.subscription == "billing" && one.is_open && is_wanted(one)) {
                return;
            }
            assert!(start.elapsed() < Duration::from_secs(120), "waited in vain: {all:#?}");
            sleep(Duration::from_millis(20)).await;
        }
    }

    /// Waits until all messages are acknowledged, and the checkpoint accounts for them.
    pub(crate) async fn until_caught_up(&self, server: &Server, inbox: &Inbox<Store>) {
        Server::drained(server.context.clone()).await;
        let last = durable(&server.context).await.cached_info().delivered.stream_sequence;
        let has_all = |one: &Checkpoint| one.next == last + 1 && one.unsurveyed.is_none();
        self.until_checkpoint(inbox, has_all).await;
    }

    pub(crate) async fn stop(self) -> ConsumerCounts {
        drop(self.stop);
        self.run.await.unwrap().unwrap()
    }
}

impl Server {
    pub(crate) async fn process(&self, inbox: &Inbox<Store>) -> Consumer<JetStream, Store> {
        Consumer::new(self.broker().await, inbox.clone()).batch(50)
    }

    /// Runs messages in doubt, so that the effects show each message that the checkpoint does not cover.
    pub(crate) async fn catch_up(&self, inbox: &Inbox<Store>) -> ConsumerCounts {
        let process = Process::start(self.process(inbox).await.checkpoints(Checkpointing::RunInDoubt));
        process.until_caught_up(self, inbox).await;
        process.stop().await
    }

    /// Processes so many messages with `invoices`, the earlier name of the durable consumer.
    async fn process_before_the_rename(&self, inbox: &Inbox<Store>, messages: u64) {
        let process = Process::start(self.process_of("invoices", "ORDERS", inbox).await);
        WAIT.until("the orders", || process.counts.get().processed == messages)
            .await;
        process.stop().await;
    }

    async fn process_of(&self, durable: &str, stream: &str, inbox: &Inbox<Store>) -> Consumer<JetStream, Store> {
        let config = Config {
            durable_name: Some(durable.into()),
            ..Config::default()
        };
        let stream = self.context.get_stream(stream).await.unwrap();
        let durable = stream.get_or_create_consumer(durable, config).await.unwrap();
        let broker = JetStream::new(durable).unwrap().context(self.context.clone());
        Consumer::new(broker, inbox.clone())
    }

    pub(crate) fn volume(&self) -> PathBuf {
        self.nats.folder().join("store")
    }

    /// Crashes the server, and starts it again after `change` has had its volume.
    pub(crate) async fn restart(&mut self, change: impl FnOnce(&Path)) {
        self.nats.kill();
        change(&self.volume());
        self.nats.start_again();
        self.context = jetstream::new(async_nats::connect(self.nats.url()).await.unwrap());
    }
}

/// Exchanges a folder with its spare, which is missing at first.
pub(crate) fn swap(folder: &Path) {
    let [spare, aside] = ["spare", "aside"].map(|extension| folder.with_extension(extension));
    for (from, to) in [(folder, &*aside), (&spare, folder), (&aside, &spare)] {
        if from.exists() {
            fs::rename(from, to).unwrap();
        }
    }
}

async fn volume_returns_after(orders_without_it: u32) {
    let (mut server, inbox) = (Server::with_durable(json!({})).await, inbox());
    server.publish_both(0..200).await;
    server.catch_up(&inbox).await;
    purge(&inbox).await;

    server.restart(swap).await;
    let mut server = Server::on(server.nats).await;
    server.configure(json!({})).await;
    let all = 0..210 + orders_without_it;
    server.publish_both(210..all.end).await;
    server.catch_up(&inbox).await;

    server.restart(swap).await;
    durable(&server.context).await;
    server.publish_both(200..210).await;
    server.catch_up(&inbox).await;
    assert_eq!(inbox.store().state(Vec::len), all.len());

    purge(&inbox).await;
    for skipped in [210, orders_without_it] {
        durable(&server.context).await;
        server.create_again(json!({})).await;
        assert_eq!(server.catch_up(&inbox).await.skipped, u64::from(skipped));
        server.restart(swap).await;
    }
    assert_orders(&inbox, all);
}

#[tokio::test]
async fn start_of_the_server_without_its_volume_repeats_nothing() {
    volume_returns_after(0).await;
}

#[tokio::test]
async fn replays_of_two_streams_with_one_name_are_both_skipped() {
    volume_returns_after(5).await;
}

#[tokio::test]
async fn commits_that_are_lost_with_the_checkpoint_of_a_renamed_durable_are_reported() {
    let server = Server::start().await;
    let backup = inbox();
    let (logs, _collecting) = Logs::collect(LOG_LEVELS);
    server.publish_both(0..100).await;
    server.process_before_the_rename(&backup, 100).await;

    server.configure(json!({})).await;
    server.publish_both(100..200).await;
    server.catch_up(&inbox()).await;

    let counts = server.catch_up(&backup).await;
    assert_eq!((counts.processed, counts.unchecked), (0, 100));
    assert!(logs.count_lines(&["ERROR", "position=101"]) > 0);
    // The error has named the position from which a replay completes the database.
    server.create_again(json!({})).await;
    server.catch_up(&backup).await;
    assert_orders(&backup, 0..200);
}

#[tokio::test]
async fn commits_that_are_lost_before_a_renamed_durable_continues_are_reported_from_the_first() {
    for renamed_after in [100, 200, 299, 300] {
        let server = Server::start().await;
        let inbox = inbox();
        let (logs, _collecting) = Logs::collect(LOG_LEVELS);
        server.publish_both(0..100).await;
        server.process_before_the_rename(&inbox, 100).await;
        let backup = inbox.store().backup();

        server.publish_both(100..renamed_after).await;
        server
            .process_before_the_rename(&inbox, u64::from(renamed_after) - 100)
            .await;
        let from = |position| json!({"deliver_policy": "by_start_sequence", "opt_start_seq": position});
        server.configure(from(renamed_after + 1)).await;
        server.publish_both(renamed_after..300).await;
        server.catch_up(&inbox).await;
        assert_eq!(logs.count_lines(&["ERROR"]), 0, "{renamed_after}");

        inbox.store().restore(&backup);
        let counts = server.catch_up(&inbox).await;
        assert_eq!((counts.processed, counts.unchecked), (0, 200), "{renamed_after}");
        assert_eq!(logs.count_lines(&["ERROR", "position=101 "]), 1, "{renamed_after}");

        server.create_again(from(101)).await;
        server.catch_up(&inbox).await;
        assert_orders(&inbox, 0..300);
    }
}

#[tokio::test]
async fn old_messages_of_a_mirror_cause_a_warning_with_and_without_checkpoints() {
    const RETENTION: Duration = Duration::from_secs(1);
    for checkpointing in [Checkpointing::Off, Checkpointing::On] {
        let server = Server::with_durable(json!({})).await;
        let inbox = inbox();
        let (logs, _collecting) = Logs::collect(LOG_LEVELS);
        let mirror = json!({"name": "MIRROR", "mirror": {"name": "ORDERS"}});
        server.ask("STREAM.CREATE.MIRROR", mirror).await;
        server.publish_both(0..20).await;
        server.catch_up(&inbox).await;
        purge(&inbox).await;
        // The age of a message goes by the real clock.
        sleep(2 * RETENTION).await;

        let consumer = server.process_of("billing", "MIRROR", &inbox).await;
        let process = Process::start(consumer.retention(RETENTION).checkpoints(checkpointing));
        WAIT.until("the repeated orders", || process.counts.get().processed == 20)
            .await;
        process.stop().await;
        let warnings = logs.count_lines(&["WARN", "code=message_older_than_retention"]);
        assert_eq!(warnings, 1, "{checkpointing:?}");
    }
}

/// Starts a service at the end of a stream, and returns how many messages it has counted as unchecked.
async fn start_at_the_end(processes: usize, has_context: bool, has_backlog: bool, has_retention: bool) -> u64 {
    let (server, inbox) = (Server::start().await, inbox());
    server.publish_both(0..200).await;
    server.configure(json!({"deliver_policy": "new"})).await;
    let backlog_end = if has_backlog { 230 } else { 200 };
    server.publish_both(200..backlog_end).await;

    let mut consumers = Vec::new();
    for _ in 0..processes {
        let mut broker = without_context(&server.context).await;
        if has_context {
            broker = broker.context(server.context.clone());
        }
        let mut consumer = Consumer::new(broker, inbox.clone()).batch(5);
        if has_retention {
            consumer = consumer.retention(DAY);
        }
        consumers.push(consumer);
    }
    let processes: Vec<_> = consumers.into_iter().map(Process::start).collect();
    // Without a context, the first checkpoint needs a message.
    if has_context || has_backlog {
        processes[0].until_caught_up(&server, &inbox).await;
    }
    server.publish_both(backlog_end..260).await;
    processes[0].until_caught_up(&server, &inbox).await;

    let mut unchecked = 0;
    for process in processes {
        unchecked += process.stop().await.unchecked;
    }
    unchecked += server.catch_up(&inbox).await.unchecked;
    assert_orders(&inbox, 200..260);
    unchecked
}

async fn starts_at_the_end_report_no_loss(processes: usize) {
    let (logs, _collecting) = Logs::collect(LOG_LEVELS);
    let starts = (0..8).map(async |bits| {
        let [has_context, has_backlog, has_retention] = [1, 2, 4].map(|bit| bits & bit != 0);
        let unchecked = start_at_the_end(processes, has_context, has_backlog, has_retention).await;
        (unchecked > 0)
            .then(|| format!("{unchecked}: context {has_context}, backlog {has_backlog}, retention {has_retention}"))
    });
    let alerts: Vec<_> = join_all(starts).await.into_iter().flatten().collect();
    assert!(alerts.is_empty(), "{alerts:#?}");
    assert_eq!(logs.count_lines(&["ERROR"]), 0);
}

#[tokio::test]
async fn new_service_that_begins_at_the_end_reports_no_loss() {
    starts_at_the_end_report_no_loss(1).await;
}

#[tokio::test]
async fn two_new_processes_that_begin_at_the_end_report_no_loss() {
    starts_at_the_end_report_no_loss(2).await;
}

/// Only the process with the very first delivery knows where the durable consumer has begun.
#[tokio::test]
async fn new_process_reports_no_loss_if_a_slower_one_has_had_the_first_delivery() {
    for has_context in [true, false] {
        let server = Server::start().await;
        let inbox = inbox();
        let (logs, _collecting) = Logs::collect(LOG_LEVELS);
        server.publish_both(0..200).await;
        server.configure(json!({"deliver_policy": "new"})).await;
        server.publish_both(200..230).await;
        let slower = server.broker().await;
        let first = one(&slower).await;

        let mut broker = without_context(&server.context).await;
        if has_context {
            broker = broker.context(server.context.clone());
        }
        let process = Process::start(Consumer::new(broker, inbox.clone()).retention(DAY));
        WAIT.until("the other orders", || process.counts.get().processed == 29)
            .await;
        // Time for a survey while that message has no record.
        sleep(Duration::from_secs(3)).await;
        slower.nack(&first.receipt, Duration::ZERO).await.unwrap();
        process.until_caught_up(&server, &inbox).await;
        let unchecked = process.stop().await.unchecked;
        assert_eq!((unchecked, logs.count_lines(&["ERROR"])), (0, 0), "{has_context}");
        assert_orders(&inbox, 200..230);
    }
}

#[tokio::test]
async fn replay_completes_a_database_that_has_shared_its_durable_with_another() {
    let (server, databases) = (Server::with_durable(json!({})).await, [inbox(), inbox()]);
    let (mut processes, busy) = (Vec::new(), Arc::new(AtomicU8::new(0)));
    for (bit, database) in [1, 2].into_iter().zip(&databases) {
        let busy = Arc::clone(&busy);
        let process = Process::pausing(server.process(database).await.batch(5), move || {
            let busy = Arc::clone(&busy);
            busy.fetch_or(bit, Ordering::Relaxed);
            WAIT.until("a message for each", move || busy.load(Ordering::Relaxed) == 3)
        });
        process.until_checkpoint(database, |_| true).await;
        processes.push(process);
    }
    server.publish_both(0..200).await;
    processes[0].until_caught_up(&server, &databases[0]).await;
    for process in processes {
        assert_eq!(process.stop().await.reread, 0);
    }

    server.create_again(json!({})).await;
    server.catch_up(&databases[0]).await;
    assert_eq!(databases[0].store().state(Vec::len), 200);
    assert_orders(&databases[0], 0..200);
}

/// On nats-server 2.9, the durable consumer keeps its position, so the server passes the new messages up to there.
/// Newer servers rewind it and deliver them, which puts those at reused positions in doubt.
#[tokio::test]
async fn replay_processes_the_messages_at_positions_that_a_stream_has_lost_under_a_consumer() {
    let (mut server, inbox) = (Server::with_durable(json!({})).await, inbox());
    // The first restart of nats-server 2.9 changes the time of the durable's creation, which would give the loss away.
    server.restart(|_| ()).await;
    let process = Process::start(server.process(&inbox).await);
    server.publish_both(0..100).await;
    process.until_caught_up(&server, &inbox).await;
    server.sync();
    server.publish_both(100..200).await;
    process.until_caught_up(&server, &inbox).await;

    server.cut_power().await;
    server.publish_both(200..350).await;
    WAIT.until("the last orders", || process.counts.get().processed >= 250)
        .await;
    process.until_caught_up(&server, &inbox).await;
    process.stop().await;

    server.create_again(json!({})).await;
    server.catch_up(&inbox).await;
    let effects = inbox.store().state(Clone::clone);
    let mut orders: Vec<u32> = effects.iter().map(|order| order.parse().unwrap()).collect();
    for dead in inbox.list_pending(PendingState::Dead, None, 350).await.unwrap() {
        let order = dead.message.original_id.trim_start_matches("order-").parse().unwrap();
        assert!(server.is_recent() && (200..300).contains(&order), "{dead:?}");
        orders.push(order);
    }
    orders.sort_unstable();
    assert_eq!(orders, (0..350).collect::<Vec<_>>());
}

#[tokio::test]
async fn dead_letter_of_a_reused_id_is_no_lost_commit() {
    let (server, inbox) = (Server::with_durable(json!({})).await, inbox());
    let start = async |checkpointing| {
        let consumer = Consumer::new(server.broker().await.id_header("Id"), inbox.clone());
        Process::start(consumer.checkpoints(checkpointing))
    };
    server.publish(&[("Id", "order")], "0").await;
    let crashing = start(Checkpointing::StopAtLoss).await;
    crashing.until_caught_up(&server, &inbox).await;
    crashing.run.abort();
    crashing.run.await.unwrap_err();

    // This leaves what a crash between the ack and the next checkpoint does, without a race.
    server.publish(&[("Id", "order")], "1").await;
    let last_moment = start(Checkpointing::Off).await;
    Server::drained(server.context.clone()).await;
    assert_eq!(last_moment.stop().await.dead, 1);

    let next = start(Checkpointing::StopAtLoss).await;
    next.until_caught_up(&server, &inbox).await;
    let counts = next.stop().await;
    assert_eq!((counts.reread, counts.unchecked), (0, 0));
    assert_orders(&inbox, 0..1);
}

#[tokio::test]
async fn skipped_payload_is_no_lost_commit_but_the_dead_letter_of_a_placeholder_can_be() {
    for (id, lost_dead_letters) in [("order", 0), ("null", 1)] {
        let server = Server::with_durable(json!({})).await;
        let restored = inbox();
        let start = async |inbox: &Inbox<Store>| {
            let mut consumer = Consumer::new(server.broker().await.id_header("Id"), inbox.clone());
            if lost_dead_letters == 0 {
                consumer = consumer.ignore_payloads();
            }
            let process = Process::start(consumer.checkpoints(Checkpointing::RunInDoubt));
            process.until_caught_up(&server, inbox).await;
            process
        };
        server.publish(&[("Id", id)], "0").await;
        start(&restored).await.stop().await;

        // These go to a database that is then thrown away.
        server.publish(&[("Id", id)], "other payload").await;
        server.publish(&[("Id", "next")], "1").await;
        server.publish(&[("Id", "next")], "1").await;
        let thrown_away = Consumer::new(server.broker().await.id_header("Id"), inbox());
        let thrown_away = thrown_away.until(Server::drained(server.context.clone()));
        thrown_away.run(async |_, _| Result::<()>::Ok(())).await.unwrap();

        let (logs, _collecting) = Logs::collect(LOG_LEVELS);
        let counts = start(&restored).await.stop().await;
        assert_eq!(counts.reread, 2 + lost_dead_letters, "{id}");
        assert_eq!(counts.dead, lost_dead_letters, "{id}");
        assert_eq!(logs.count_lines(&["code=duplicate_*"]), 0, "{id}");
        assert_orders(&restored, 0..2);
    }
}

#[tokio::test]
async fn clean_restarts_on_a_work_queue_report_no_loss() {
    let server = Server::start().await;
    let inbox = inbox();
    let (logs, _collecting) = Logs::collect(LOG_LEVELS);
    server.replace_stream(stream::RetentionPolicy::WorkQueue).await;
    let published = Cell::new(0);
    let start = async || {
        let consumer = server.process(&inbox).await.batch(5).prefetch(20);
        Process::pausing(consumer, || sleep(Duration::from_millis(5)))
    };
    // Returns while the process is in the middle of its work, and more messages wait.
    let keep_busy = async |process: &Process| {
        let goal = process.counts.get().processed + 20;
        while process.counts.get().processed < goal {
            if (published.get() as usize) < inbox.store().state(Vec::len) + 80 {
                let first = published.replace(published.get() + 40);
                server.publish_both(first..first + 40).await;
            }
            sleep(Duration::from_millis(10)).await;
        }
    };
    let (mut old, mut unchecked) = (start().await, 0);
    for overlaps in [true, false, true, false] {
        keep_busy(&old).await;
        let mut new = None;
        if overlaps {
            keep_busy(new.insert(start().await)).await;
        }
        unchecked += old.stop().await.unchecked;
        old = match new {
            Some(new) => new,
            None => start().await,
        };
    }
    old.until_caught_up(&server, &inbox).await;
    unchecked += old.stop().await.unchecked;
    assert_eq!((unchecked, logs.count_lines(&["ERROR"])), (0, 0));
    assert_orders(&inbox, 0..published.get());
}
