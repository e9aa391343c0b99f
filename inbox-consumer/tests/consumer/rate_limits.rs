//! Rate limits across processes. The clock is paused, so no result depends on the machine's speed.

use std::sync::Arc;
use std::time::Duration;

use inbox_consumer::{Consumer, MemoryBroker, Route, Routes};
use inbox_core::for_consumers::state::{GroupState, LimitRow};
use inbox_core::store::internal::{Call, Hook, Hooked};
use inbox_core::{
    BoxError, Error, ErrorKind, Headers, Inbox, MemoryInbox, Message, MessageId, PendingMessage, PendingState, Result,
    Transactions,
};
use inbox_test_support::{OneMessage, warnings};
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use crate::store::{Effects, Tx, handle};
use crate::timers::{Billing, MINUTE, SECOND, billing, effects, process};

/// When each call of the limited handler has begun.
type Calls = Arc<Mutex<Vec<Instant>>>;

async fn call(tx: &mut Tx, text: String, calls: &Calls, message: &Message) -> Result<(), BoxError> {
    calls.lock().push(Instant::now());
    if text == "refused" && calls.lock().len() == 1 {
        return Err(Error::hold_back(20 * SECOND, "429").into());
    }
    if text == "refused for ever" && calls.lock().len() == 1 {
        return Err(Error::hold_back(1_800_000_000 * SECOND, "429, später").into());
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
    Nothing,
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
        Self::deploy(billing(), scope, SECOND / per_second)
    }

    /// The limit allows one run per `interval`.
    fn deploy(inbox: Billing, scope: Scope, interval: Duration) -> Self {
        let (calls, broker) = (Calls::default(), MemoryBroker::new());
        let start = |batch| {
            let mut consumer = process(&inbox, &broker).attempts(1).batch(batch).concurrency(2);
            let mut route = Route::subject("limited");
            match scope {
                Scope::Route => route = route.rate_limit(1, interval),
                Scope::Consumer => consumer = consumer.rate_limit(1, interval),
                Scope::Nothing => {}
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

#[tokio::test(start_paused = true)]
async fn duplicates_leave_no_gap() {
    let group = Group::start(Scope::Route, 10);
    for _ in 0..2_000 {
        group.broker.publish("limited", "copy", "copy");
    }
    group.publish(100);
    assert_eq!(group.calls_in(12 * SECOND).await, 101);
}

#[tokio::test(start_paused = true)]
async fn backlog_follows_a_higher_rate_and_the_removal_of_its_limit() {
    for (scope, time) in [(Scope::Route, 3 * SECOND), (Scope::Nothing, 65 * SECOND)] {
        let slow = Group::deploy(billing(), Scope::Route, MINUTE);
        slow.publish(100);
        assert_eq!(slow.calls_in(10 * SECOND).await, 1);
        slow.processes.iter().for_each(JoinHandle::abort);
        let fast = Group::deploy(slow.inbox, scope, SECOND / 100);
        assert_eq!(fast.calls_in(time).await, 99);
    }
}

#[tokio::test(start_paused = true)]
async fn backlog_of_version_0_1_runs_at_the_current_rate_once_it_is_due() {
    let inbox = billing();
    let mut tx = inbox.store().begin().await.unwrap();
    for number in 0..600 {
        let mut message = Message::new(MessageId::new(number.to_string()).unwrap(), number.to_string());
        message.subject = "limited".into();
        let mut waiting = PendingMessage::new(inbox.group().clone(), message, PendingState::Waiting);
        waiting.error = "it waits for the rate limit of its route".into();
        assert!(inbox.store().park(&mut tx, &waiting, 5 * SECOND).await.unwrap());
    }
    inbox.store().commit(tx).await.unwrap();

    let group = Group::deploy(inbox, Scope::Route, SECOND / 100);
    assert_eq!(group.calls_in(4 * SECOND).await, 0);
    let at_first = group.calls_in(3 * SECOND).await;
    assert!(at_first <= 231, "{at_first}");
    assert_eq!(at_first + group.calls_in(10 * SECOND).await, 600);
}

#[tokio::test(start_paused = true)]
async fn limit_that_is_removed_in_a_pause_is_gone_at_its_end() {
    let slow = Group::deploy(billing(), Scope::Route, 10 * MINUTE);
    slow.publish(20);
    assert_eq!(slow.calls_in(10 * SECOND).await, 1);
    slow.processes.iter().for_each(JoinHandle::abort);
    slow.inbox.pause().await.unwrap();
    let free = Group::deploy(slow.inbox, Scope::Nothing, SECOND);
    assert_eq!(free.calls_in(65 * SECOND).await, 0);
    free.inbox.resume().await.unwrap();
    assert_eq!(free.calls_in(10 * SECOND).await, 19);
}

#[tokio::test(start_paused = true)]
async fn operator_sees_a_long_hold_and_ends_it() {
    for scope in [Scope::Route, Scope::Consumer] {
        let logged = warnings("code=long_hold", async {
            let group = Group::start(scope, 10);
            group.broker.publish("limited", "refused", "refused for ever");
            sleep(SECOND).await;
            group.publish(50);
            assert_eq!(group.calls_in(MINUTE).await, 0);
            let hold = group.inbox.holds().await.unwrap().remove(0);
            assert!(
                hold.reason.contains("429, später") && hold.scope.starts_with("the "),
                "{hold:?}"
            );
            assert!(group.inbox.check().await.unwrap().to_string().contains("`inbox holds`"));

            assert!(!group.inbox.end_hold(&hold.id[..8]).await.unwrap());
            assert!(group.inbox.end_hold(&hold.id).await.unwrap());
            assert!(!group.inbox.end_hold(&hold.id).await.unwrap());
            assert_eq!(group.calls_in(9 * SECOND).await, 51);
            group.processes.iter().for_each(JoinHandle::abort);
        });
        assert_eq!(logged.await.len(), 3);
    }
}

#[tokio::test(start_paused = true)]
async fn reason_is_deleted_when_its_hold_ends() {
    for is_ended_by_operator in [false, true] {
        let group = Group::start(Scope::Route, 10);
        let reason = async || {
            let limits = GroupState::of(&group.inbox).read::<LimitRow>().await.unwrap();
            limits.all().pop_first().unwrap().1.held_for
        };
        group.broker.publish("limited", "refused", "refused");
        sleep(15 * SECOND).await;
        assert!(reason().await.contains("429"));
        if is_ended_by_operator {
            group.processes.iter().for_each(JoinHandle::abort);
            let hold = group.inbox.holds().await.unwrap().remove(0);
            assert!(group.inbox.end_hold(&hold.id).await.unwrap());
        } else {
            // The reason must go even if no message runs after the hold.
            assert!(group.inbox.discard("refused".parse().unwrap()).await.unwrap());
            sleep(20 * SECOND).await;
        }
        assert_eq!(reason().await, "");
    }
}

/// Fails the changes of checkpoints while it has a kind of error.
#[derive(Clone, Default)]
struct Refusal(Arc<Mutex<Option<ErrorKind>>>);

impl<S: Sync> Hook<S> for Refusal {
    async fn around<T: Send>(&self, _: &S, call: Call, work: impl Future<Output = Result<T>> + Send) -> Result<T> {
        let refusal = self.0.lock().filter(|_| call.name == "swap_checkpoint");
        match refusal {
            Some(kind) => Err(Error::new(kind, "refused")),
            None => work.await,
        }
    }
}

impl Refusal {
    fn consumer(&self, broker: &MemoryBroker) -> Consumer<MemoryBroker, Hooked<MemoryInbox<Effects>, Self>> {
        let (store, hook) = (billing().store().clone(), self.clone());
        let inbox = Inbox::new(Hooked { store, hook }, "billing").unwrap();
        Consumer::new(broker.clone(), inbox).rate_limit(10, SECOND)
    }
}

#[tokio::test(start_paused = true)]
async fn limit_is_refused_without_the_right_to_change_checkpoints() {
    let refusal = Refusal(Arc::new(Mutex::new(Some(ErrorKind::Denied))));
    let consumer = refusal.consumer(&MemoryBroker::new()).until(sleep(MINUTE));
    let error = consumer.run(handle).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Denied);
    assert!(error.to_string().contains("rate limits need"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn hold_that_cannot_be_stored_still_holds_its_own_process() {
    let (refusal, broker, calls) = (Refusal::default(), MemoryBroker::new(), Calls::default());
    let handler = async |_: &mut Tx, _: &Message| -> Result<(), BoxError> {
        calls.lock().push(Instant::now());
        if calls.lock().len() > 1 {
            return Ok(());
        }
        *refusal.0.lock() = Some(ErrorKind::Unavailable);
        Err(Error::hold_back(20 * SECOND, "429").into())
    };
    let recovery = async {
        sleep(3 * SECOND).await;
        *refusal.0.lock() = None;
        broker.publish("limited", "second", "");
    };
    broker.publish("limited", "first", "");
    let consumer = refusal.consumer(&broker).until(sleep(MINUTE));
    tokio::join!(consumer.run(handler), recovery).0.unwrap();
    let calls = calls.lock();
    assert!(calls.len() == 3 && calls[1] >= calls[0] + 20 * SECOND, "{calls:?}");
}

#[tokio::test(start_paused = true)]
async fn step_does_not_run_before_its_key_is_free() {
    async fn step(text: String, calls: &Calls) -> Result<String, BoxError> {
        calls.lock().push(Instant::now());
        Ok(text)
    }
    for (keys, batch) in [(3, 1), (20, 1), (20, 5), (70, 5)] {
        let (inbox, calls, broker) = (billing(), Calls::default(), MemoryBroker::new());
        for number in 0..200 {
            let (id, key) = (number.to_string(), (number % keys).to_string());
            let headers = Headers::from_iter([("Message-Id", &*id), (Message::KEY_HEADER, &*key)]);
            broker.publish_with_headers("limited", headers, id);
        }
        let route = Route::subject("limited").rate_limit(5, SECOND);
        let routes = Routes::new(Arc::clone(&calls)).on_prepared(route, step, free);
        let consumer = process(&inbox, &broker).in_order_of_keys().batch(batch).concurrency(4);
        consumer.until(sleep(44 * SECOND)).run_parallel(routes).await.unwrap();
        assert_eq!((calls.lock().len(), effects(&inbox).len()), (200, 200), "{keys} keys");
    }
}

#[tokio::test(start_paused = true)]
async fn shards_in_different_orders_share_one_limit() {
    let (shards, calls) = ([billing(), billing()], Calls::default());
    let run = async |order: [usize; 2]| {
        let shards: Vec<Inbox<MemoryInbox<Effects>>> = order.map(|place| shards[place].clone()).into();
        let broker = MemoryBroker::new();
        for number in 0..200 {
            broker.publish("limited", &format!("{order:?} {number}"), "");
        }
        let routes = Routes::new(Arc::clone(&calls)).on(Route::subject("limited").rate_limit(10, SECOND), call);
        let consumer = Consumer::new(broker, shards[0].clone()).sharded(shards, move |_| order[0]);
        consumer.until(sleep(10 * SECOND)).run_parallel(routes).await.unwrap();
    };
    tokio::join!(run([0, 1]), run([1, 0]));
    assert!((85..=104).contains(&calls.lock().len()), "{}", calls.lock().len());
}
