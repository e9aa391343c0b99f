//! Clients and connections that stay silent. Most of these tests have the default options, so they wait for minutes. With
//! `--nocapture`, they print for how long.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::mpsc;
use std::time::{Duration, Instant};
use std::{io, thread};

use futures_util::future::join_all;
use inbox_consumer::{Consumer, MemoryBroker, Status};
use inbox_core::{Inbox, NewMessage, Outcome, Timer, Transactions};
use inbox_test_servers::{Fault, Proxy};
use inbox_test_support::{Logs, OneMessage, Wait, eventually};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::{pool, process, proxy};
use crate::database::sqlx::Connection;
use crate::database::{Database, ENQUEUED_ZZZZ, PoolOptions, Store, for_batches, write_effect};

const SECOND: Duration = Duration::from_secs(1);
const PATIENCE: Duration = Duration::from_mins(5);
const WAIT: Wait = Wait::seconds(PATIENCE.as_secs()).every_millis(500);

async fn behind_proxy(database: &Database) -> (Proxy, Inbox<Store>) {
    let (proxy, options) = proxy(database);
    (
        proxy,
        Inbox::new(Store::new(pool(options, 5).await), "billing").unwrap(),
    )
}

async fn enqueue_with_one_key(inbox: &Inbox<Store>, count: usize) {
    let mut tx = inbox.store().begin().await.unwrap();
    for number in 0..count {
        let message = NewMessage::new(format!("job-{number}"), "").unwrap();
        inbox.enqueue(&mut tx, message.ordering_key("customer")).await.unwrap();
    }
    inbox.store().commit(tx).await.unwrap();
}

async fn consume_during(consumer: Consumer<MemoryBroker, Store>, test: impl Future<Output = ()>) {
    let run = consumer.run(async |tx, message| write_effect(tx, &message.original_id).await);
    tokio::select! {
        ended = Box::pin(run) => panic!("the consumer has ended: {ended:?}"),
        () = Box::pin(test) => {}
    }
}

async fn wait_for_effects(what: &str, database: &Database, count: i64) {
    WAIT.eventually(what, async || database.counts().await.1 >= count).await;
    assert_eq!(database.counts().await.1, count);
    assert_eq!(database.number("SELECT count(DISTINCT id) FROM effects").await, count);
}

#[tokio::test]
async fn key_continues_after_the_swallowed_commit_of_a_handler() {
    let database = Database::new(1).await;
    database.inbox().await;
    let (proxy, inbox) = behind_proxy(&database).await;
    let broker = MemoryBroker::new();
    for number in 0..21 {
        broker.publish(["even", "odd"][number % 2], &number.to_string(), "");
    }
    proxy.swallow(&[b"INSERT INTO effects", b"; COMMIT"]);
    let consumer = Consumer::new(broker, inbox).in_order_of(|message| message.subject.clone());
    consume_during(consumer, wait_for_effects("a handler's commit", &database, 21)).await;
    assert!(proxy.has_swallowed());
}

#[tokio::test]
async fn key_continues_after_the_swallowed_commit_of_a_take() {
    let database = Database::new(3).await;
    let inbox = database.inbox().await;
    enqueue_with_one_key(&inbox, 3).await;
    let (proxy, cut_off) = behind_proxy(&database).await;
    proxy.swallow(&[b"UPDATE", b"; COMMIT"]);
    tokio::select! {
        taken = cut_off.store().take(inbox.group(), 1, PATIENCE) => panic!("{taken:?}"),
        () = WAIT.eventually("the take", async || proxy.has_swallowed()) => {}
    }
    let consumer = Consumer::new(MemoryBroker::new(), inbox);
    consume_during(consumer, wait_for_effects("a take's commit", &database, 3)).await;
}

#[tokio::test]
async fn timer_fires_after_the_swallowed_commit_of_its_round() {
    let database = Database::new(1).await;
    let inbox = database.inbox().await;
    let mut tx = inbox.store().begin().await.unwrap();
    let timer = Timer::new("reminder", "zzzz").unwrap().id("first").after(SECOND);
    inbox.set_timer(&mut tx, timer).await.unwrap();
    inbox.store().commit(tx).await.unwrap();
    let (proxy, inbox) = behind_proxy(&database).await;
    proxy.swallow(&[ENQUEUED_ZZZZ, b"; COMMIT"]);
    let consumer = Consumer::new(MemoryBroker::new(), inbox);
    consume_during(consumer, wait_for_effects("a round's commit", &database, 1)).await;
    assert!(proxy.has_swallowed());
}

#[tokio::test]
async fn key_continues_while_a_process_stays_frozen_in_its_handler() {
    let database = Database::new(4).await;
    let inbox = database.inbox().await;
    enqueue_with_one_key(&inbox, 10).await;
    let (has_frozen, mut frozen) = tokio::sync::mpsc::unbounded_channel();
    let (thaw, thawed) = mpsc::channel::<()>();
    let (stop, stopped) = oneshot::channel::<()>();
    let options = database.options();
    let other_process = async move || {
        let inbox = Inbox::new(Store::new(pool(options, 4).await), "billing").unwrap();
        let consumer = Consumer::from_store(inbox).until(async { _ = stopped.await });
        let run = consumer.run(async |tx, message| {
            let written = write_effect(tx, &message.original_id).await;
            has_frozen.send(()).unwrap();
            let _ = thawed.recv(); // blocks the only thread of its runtime
            written
        });
        run.await.unwrap()
    };
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build();
    let other_process = thread::spawn(move || runtime().unwrap().block_on(other_process()));
    frozen.recv().await.unwrap();
    let consumer = Consumer::new(MemoryBroker::new(), inbox);
    consume_during(consumer, wait_for_effects("a frozen process", &database, 10)).await;

    drop((thaw, stop));
    let counts = tokio::task::spawn_blocking(|| other_process.join().unwrap()).await;
    assert_eq!((counts.unwrap().processed, database.counts().await.1), (0, 10));
}

#[tokio::test]
async fn lock_that_the_server_does_not_end_is_named_and_holds_up_only_its_key() {
    let (warnings, _collecting) = Logs::warnings();
    let database = Database::new(5).await;
    let inbox = database.inbox().await;
    enqueue_with_one_key(&inbox, 3).await;
    let store = inbox.store();
    let first = store.take(inbox.group(), 1, SECOND).await.unwrap().remove(0);
    let mut lock = store.begin().await.unwrap();
    store
        .settle(&mut lock, &first.key(), first.message.token)
        .await
        .unwrap();
    let broker = MemoryBroker::new();
    for key in ["customer", "another"] {
        broker.publish(key, key, "");
    }
    let consumer = Consumer::new(broker, inbox.clone()).in_order_of(|message| message.subject.clone());
    let status = consumer.status();
    consume_during(consumer, async {
        WAIT.eventually("the warning", async || warnings.count("code=lock_blocks_takeover") > 0)
            .await;
        assert_eq!(warnings.count("job-0"), 1);
        assert_eq!((status.get(), database.counts().await.1), (Status::Working, 1));
        store.rollback(lock).await.unwrap();
        wait_for_effects("the end of the lock", &database, 5).await;
    })
    .await;
}

/// The idle limit is 20 seconds.
#[tokio::test]
async fn batch_without_statements_may_outlast_the_idle_limit() {
    let inbox = Database::new(3).await.inbox_with(for_batches).await;
    let broker = MemoryBroker::new();
    for number in 0..13 {
        broker.publish("orders", &number.to_string(), "");
    }
    let calls = AtomicU32::new(0);
    let consumer = Consumer::new(broker.clone(), inbox).until(async move { broker.drained().await });
    let run = consumer.batch(13).handler_timeout(10 * SECOND).run(async |_, _| {
        calls.fetch_add(1, Ordering::Relaxed);
        sleep(2 * SECOND).await;
        inbox_core::Result::<()>::Ok(())
    });
    assert_eq!(run.await.unwrap().processed, 13);
    assert_eq!(calls.into_inner(), 13);
}

/// Without a limit on the pool's test, the first call would reach its time limit.
pub(crate) async fn assert_silent_connections_are_replaced(
    what: &str,
    database: &Database,
    proxy: &Proxy,
    store: Store,
) {
    let fail_over = async || {
        drop(join_all((0..16).map(|_| store.pool().acquire())).await);
        eventually("all are idle", async || store.pool().num_idle() >= 16).await;
        sleep(2 * SECOND).await;
        proxy.disturb(Fault::Vanish);
    };
    let inbox = Inbox::new(store.clone(), "billing").unwrap();
    inbox.setup().await.unwrap();
    fail_over().await;
    let start = Instant::now();
    let outcome = process(&inbox, "a").await;
    assert_eq!(outcome.unwrap(), Outcome::Processed(()));
    println!("{what}, `process`: {:.0?}", start.elapsed());

    fail_over().await;
    let broker = MemoryBroker::new();
    broker.publish("orders", "b", "");
    consume_during(Consumer::new(broker, inbox), wait_for_effects(what, database, 2)).await;
}

#[tokio::test]
async fn pool_with_the_guides_options_replaces_silent_connections() {
    let database = Database::new(1).await;
    let (proxy, options) = proxy(&database);
    let pool = PoolOptions::new().max_connections(20).test_before_acquire(false);
    let pool = pool.before_acquire(|connection, usage| {
        Box::pin(async move {
            if usage.idle_for > SECOND {
                timeout(SECOND, connection.ping()).await.map_err(io::Error::from)??;
            }
            Ok(true)
        })
    });
    let store = Store::new(pool.connect_lazy_with(options));
    assert_silent_connections_are_replaced("the guide's pool", &database, &proxy, store).await;
}

#[tokio::test]
async fn silent_connections_of_a_default_pool_are_named() {
    let (warnings, _collecting) = Logs::warnings();
    let database = Database::new(1).await;
    database.inbox().await;
    let (proxy, inbox) = behind_proxy(&database).await;
    let pool = inbox.store().pool();
    drop(join_all((0..5).map(|_| pool.acquire())).await);
    eventually("all are idle", async || pool.num_idle() == 5).await;
    proxy.disturb(Fault::Vanish);
    let is_named = async || warnings.count("code=store_not_responding") > 0;
    let consumer = Consumer::new(MemoryBroker::new(), inbox);
    consume_during(consumer, WAIT.eventually("the warning of a default pool", is_named)).await;
}
