//! The guide's wrapper with a state, and handlers that wrap routes instead.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use inbox_consumer::{Consumer, Handler, MemoryBroker, Next, Route, Routes, Schedule};
use inbox_core::{BoxError, Message, MessageId, PendingState};
use inbox_test_support::Logs;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::route_policies::{enqueue, message};
use crate::store::{Store, Tx, write};
use crate::timers::{Billing, MINUTE, SECOND, billing, effects, process};

const BYPASS: &str = "code=route_settings_ignored";

struct Slow {
    limit: Duration,
    count: Arc<AtomicU64>,
}

async fn count_slow(tx: &mut Tx, _: &Message, slow: &Slow, next: Next<'_, Tx>) -> Result<(), BoxError> {
    let start = Instant::now();
    let result = next.run(tx).await;
    if start.elapsed() >= slow.limit {
        slow.count.fetch_add(1, Ordering::Relaxed);
    }
    result
}

fn watched(routes: Routes<Tx>, limit: Duration, count: Arc<AtomicU64>) -> Routes<Tx> {
    routes.around_with(Slow { limit, count }, count_slow)
}

#[test]
fn guide_has_the_tested_wrapper() {
    let guide = include_str!("../../../docs/src/consumer.md");
    let block = &guide[guide.find("struct Slow").unwrap()..];
    assert!(include_str!("wrappers.rs").contains(block.split_once("```").unwrap().0));
}

async fn note(tx: &mut Tx, message: Message) -> Result<(), BoxError> {
    write(tx, &message);
    Ok(())
}

/// Earlier messages take longer, so they are overtaken unless they have an ordering key.
async fn book(tx: &mut Tx, message: Message) -> Result<(), BoxError> {
    sleep(u32::from(b'9' - message.payload[0]) * SECOND).await;
    note(tx, message).await
}

#[tokio::test(start_paused = true)]
async fn wrapper_with_a_state_keeps_order_steps_limits_attempts_and_schedules() {
    static MAILS: Mutex<Vec<Instant>> = Mutex::new(Vec::new());
    async fn mail((): ()) -> Result<(), BoxError> {
        MAILS.lock().push(Instant::now());
        // Inside the transaction, the wrapper would count this as slow.
        sleep(2 * SECOND).await;
        Ok(())
    }
    async fn decline(_: &mut Tx, (): ()) -> Result<(), BoxError> {
        Err("declined".into())
    }
    async fn tick(tx: &mut Tx, (): ()) -> Result<(), BoxError> {
        tx.apply(|effects| effects.push("tick".into()));
        Ok(())
    }
    let routes = Routes::new(())
        .on(Route::subject("book").in_order_of(|_: String| "account"), book)
        .on_step(Route::subject("mail").rate_limit(1, 10 * SECOND), mail)
        .on(Route::subject("charge").attempts(1), decline)
        .schedule(Schedule::every("tick", MINUTE).unwrap(), tick);
    let (inbox, broker, slow) = (billing(), MemoryBroker::new(), Arc::default());
    for number in ["1", "2", "3"] {
        broker.publish("book", &format!("book {number}"), number);
        broker.publish("mail", &format!("mail {number}"), "");
    }
    broker.publish("charge", "charge", "");
    let (logs, _collecting) = Logs::warnings();
    let consumer = process(&inbox, &broker).concurrency(8).until(sleep(3 * MINUTE));
    let routes = watched(routes, SECOND, Arc::clone(&slow));
    let counts = consumer.run_parallel(routes).await.unwrap();

    let (ticks, booked): (Vec<_>, Vec<_>) = effects(&inbox).into_iter().partition(|effect| effect == "tick");
    assert_eq!(booked, ["1", "2", "3"]);
    assert!(ticks.len() >= 2, "{ticks:?}");
    assert_eq!((counts.failed, counts.dead), (1, 1));
    let mails = MAILS.lock();
    assert!(mails.len() == 3 && mails[2] - mails[0] >= 19 * SECOND, "{mails:?}");
    assert_eq!(slow.load(Ordering::Relaxed), 3);
    assert_eq!(logs.count_errors(BYPASS), 0);
}

struct Layer(Routes<Tx>);

impl Handler<Tx> for Layer {
    type Error = BoxError;

    async fn handle(&self, tx: &mut Tx, message: &Message) -> Result<(), BoxError> {
        self.0.handle(tx, message).await
    }
}

/// Runs two messages with the subject `a` through a layer, and returns the log.
async fn log_of_layer(inbox: &Billing, routes: Routes<Tx>) -> Logs {
    let broker = MemoryBroker::new();
    broker.publish("a", "one", "one");
    broker.publish("a", "two", "two");
    let (logs, _collecting) = Logs::warnings();
    let consumer = process(inbox, &broker).until(sleep(SECOND));
    assert_eq!(consumer.run_parallel(Layer(routes)).await.unwrap().processed, 2);
    logs
}

#[tokio::test(start_paused = true)]
async fn handler_that_wraps_routes_causes_one_error_if_they_lose_something() {
    let (plain, other) = (|| Routes::new(()).on("a", note), || Route::subject("b"));
    let step = async |(): ()| Ok::<_, BoxError>(());
    for (routes, lost) in [
        (plain().in_order_of(|key: String| key), "ordering keys"),
        (
            plain().on(other().in_order_of(|key: String| key), note),
            "ordering keys",
        ),
        (plain().on_step("b", step), "steps before the transaction"),
        (plain().leased(MINUTE), "the lease"),
        (plain().on(other().rate_limit(1, SECOND), note), "rate limits"),
        (plain().on(other().concurrency(1), note), "caps"),
        (plain().on(other().attempts(1), note), "attempts"),
        (plain().on(other().backoff(SECOND, SECOND), note), "backoff"),
        (plain().on(other().handler_timeout(SECOND), note), "time limits"),
        (
            plain().schedule(Schedule::every("b", MINUTE).unwrap(), note),
            "schedules",
        ),
    ] {
        let logs = log_of_layer(&billing(), routes).await;
        let parts = [BYPASS, "ERROR", "around_with", "billing", &format!("lost={lost:?}")];
        assert_eq!(logs.count_lines(&parts), 1, "{lost}: {}", logs.take_text());
    }
    assert_eq!(log_of_layer(&billing(), plain()).await.take_text(), "");
}

#[tokio::test(start_paused = true)]
async fn handler_that_wraps_routes_causes_an_error_if_an_enqueued_message_cannot_wait_for_its_route() {
    let inbox = billing();
    enqueue(&inbox, [message("new", "job")]).await;
    let logs = log_of_layer(&inbox, Routes::new(()).on("a", note)).await;
    assert_eq!(logs.count_lines(&[BYPASS, "new job", "knows their type"]), 1);
    assert_eq!(inbox.list_pending(PendingState::Dead, None, 9).await.unwrap().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn direct_call_of_routes_logs_nothing() {
    let (logs, _collecting) = Logs::warnings();
    let (inbox, routes) = (billing(), Routes::new(()).on(Route::subject("a").attempts(1), note));
    let message = message("a", "one").message;
    let id = MessageId::new("one").unwrap();
    let outcome = inbox.process(id, async |tx| routes.handle(tx, &message).await).await;
    assert!(outcome.unwrap().may_acknowledge());
    assert_eq!(effects(&inbox), ["one"]);
    assert_eq!(logs.take_text(), "");
}

#[test]
fn consumer_is_sync_although_its_shutdown_is_not() {
    fn name_of(consumer: &(impl std::fmt::Debug + Sync)) -> String {
        format!("{consumer:?}")
    }
    let cell = std::cell::Cell::new(());
    let inbox = inbox_core::Inbox::new(Store::new(), "billing").unwrap();
    let consumer = Consumer::from_store(inbox).until(async move { cell.get() });
    assert!(name_of(&consumer).starts_with("Consumer"));
}
