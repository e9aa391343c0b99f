//! Rate limits across processes. The clock is paused, so no result depends on the machine's speed.

use std::sync::Arc;
use std::time::Duration;

use inbox_consumer::{MemoryBroker, Route, Routes};
use inbox_core::{BoxError, Error, Headers, Message};
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use crate::store::{Tx, handle};
use crate::timers::{Billing, SECOND, billing, effects, process};

/// When each call of the limited handler has begun.
type Calls = Arc<Mutex<Vec<Instant>>>;

async fn call(tx: &mut Tx, text: String, calls: &Calls, message: &Message) -> Result<(), BoxError> {
    calls.lock().push(Instant::now());
    if text == "refused" && calls.lock().len() == 1 {
        return Err(Error::hold_back(20 * SECOND, "429").into());
    }
    sleep(Duration::from_millis(5)).await;
    handle(tx, message).await
}

async fn free(tx: &mut Tx, _: String, _: &Calls, message: &Message) -> Result<(), BoxError> {
    handle(tx, message).await
}

#[derive(Clone, Copy, PartialEq)]
enum Scope {
    Route,
    Consumer,
}

struct Group {
    inbox: Billing,
    broker: MemoryBroker,
    calls: Calls,
    processes: Vec<JoinHandle<()>>,
}

impl Group {
    /// Starts three processes. They have one attempt, so a message would die if waiting used it.
    fn start(scope: Scope, per_second: u32) -> Self {
        let (inbox, calls, broker) = (billing(), Calls::default(), MemoryBroker::new());
        let start = |batch| {
            let mut consumer = process(&inbox, &broker).attempts(1).batch(batch).concurrency(2);
            let mut route = Route::subject("limited");
            match scope {
                Scope::Route => route = route.rate_limit(per_second, SECOND),
                Scope::Consumer => consumer = consumer.rate_limit(per_second, SECOND),
            }
            let routes = Routes::new(Arc::clone(&calls)).on(route, call).on("free", free);
            let run = consumer.in_order_of_keys().run_parallel(routes);
            tokio::spawn(async { assert!(run.await.is_ok()) })
        };
        Self {
            processes: [1, 1, 5].map(start).into(),
            inbox,
            broker,
            calls,
        }
    }

    fn publish(&self, count: usize) {
        for number in 0..count {
            self.broker.publish("limited", &number.to_string(), number.to_string());
        }
    }

    async fn calls_in(&self, time: Duration) -> usize {
        let before = self.calls.lock().len();
        sleep(time).await;
        self.calls.lock().len() - before
    }
}

#[tokio::test(start_paused = true)]
async fn three_processes_share_the_limit_also_after_two_have_died() {
    for scope in [Scope::Route, Scope::Consumer] {
        let group = Group::start(scope, 100);
        group.publish(3_000);
        let together = group.calls_in(10 * SECOND).await;
        group.processes[1..].iter().for_each(JoinHandle::abort);
        let alone = group.calls_in(10 * SECOND).await;
        println!("{together} and {alone} calls in ten seconds");
        assert!(together >= 900 && alone >= 900, "{together} {alone}");
        group.processes[0].abort();

        let calls = group.calls.lock();
        for (first, start) in calls.iter().enumerate() {
            for (count, end) in (1_u128..).zip(&calls[first..]) {
                let share = (*end - *start).as_millis() / 10;
                assert!(count <= share + 31, "{count} calls in {:?}", *end - *start);
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn waiting_holds_up_only_its_own_key_and_uses_no_attempt() {
    let group = Group::start(Scope::Route, 1);
    group.processes[1..].iter().for_each(JoinHandle::abort);
    group.publish(20);
    for (subject, id, key) in [
        ("limited", "first", "k"),
        ("free", "second", "k"),
        ("free", "other", "l"),
    ] {
        let headers = Headers::from_iter([("Message-Id", id), (Message::KEY_HEADER, key)]);
        group.broker.publish_with_headers(subject, headers, id);
    }
    sleep(SECOND / 2).await;
    assert_eq!(effects(&group.inbox).len(), 2);
    assert!(effects(&group.inbox).contains(&"other".into()));
    sleep(30 * SECOND).await;
    let done = effects(&group.inbox);
    let place = |id| done.iter().position(|done| done == id).unwrap();
    assert!(done.len() == 23 && place("first") < place("second"), "{done:?}");
}

#[tokio::test(start_paused = true)]
async fn status_429_holds_the_route_back_in_all_processes() {
    let group = Group::start(Scope::Route, 100);
    group.broker.publish("limited", "refused", "refused");
    sleep(SECOND).await;
    group.publish(400);
    group.broker.publish("free", "free", "free");
    assert_eq!(group.calls_in(18 * SECOND).await, 0);
    assert_eq!(effects(&group.inbox), ["free"]);
    sleep(10 * SECOND).await;
    assert_eq!(group.inbox.count_pending().await.unwrap().dead, 0);
    assert_eq!(effects(&group.inbox).len(), 402);
}

#[tokio::test(start_paused = true)]
async fn result_of_a_step_is_kept_when_its_neighbour_holds_the_route_back() {
    async fn step(text: String, calls: &Calls) -> Result<String, BoxError> {
        calls.lock().push(Instant::now());
        if calls.lock().len() == 2 {
            return Err(Error::hold_back(20 * SECOND, "429").into());
        }
        Ok(text)
    }
    let (inbox, calls, broker) = (billing(), Calls::default(), MemoryBroker::new());
    for id in ["a", "b"] {
        broker.publish("limited", id, id);
    }
    let routes =
        Routes::new(Arc::clone(&calls)).on_prepared(Route::subject("limited").rate_limit(1_000, SECOND), step, free);
    let consumer = process(&inbox, &broker).batch(2).until(sleep(60 * SECOND));
    consumer.run_parallel(routes).await.unwrap();
    assert_eq!((calls.lock().len(), effects(&inbox).len()), (3, 2));
}
