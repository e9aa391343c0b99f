//! The guide's wrapper with a state.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use inbox_consumer::{Consumer, MemoryBroker, Next, Route, Routes, Schedule};
use inbox_core::{BoxError, Message};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::store::{Store, Tx, write};
use crate::timers::{MINUTE, SECOND, billing, effects, process};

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

/// Earlier messages take longer, so they are overtaken unless they have an ordering key.
async fn book(tx: &mut Tx, message: Message) -> Result<(), BoxError> {
    sleep(u32::from(b'9' - message.payload[0]) * SECOND).await;
    write(tx, &message);
    Ok(())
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
