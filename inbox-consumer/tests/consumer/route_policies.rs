//! What a route can have of its own. The clock is paused, so no result depends on the machine's speed.

use std::sync::Arc;
use std::time::Duration;

use inbox_consumer::{Consumer, MemoryBroker, Route, Routes, Status, TestKit};
use inbox_core::store::internal::Hooked;
use inbox_core::{BoxError, Error, ErrorKind, Inbox, Message, NewMessage, PendingState, Transactions};
use inbox_test_support::{Random, Wait};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::schedules::Unreachable;
use crate::store::{Store, Tx, handle};
use crate::timers::{Billing, MINUTE, SECOND, assert_nothing_is_left, billing, effects, process};

pub(crate) const WAIT: Wait = Wait::seconds(9 * 60).every_millis(50);

#[derive(Default)]
struct Calls {
    /// The payload and the start of each.
    all: Vec<(String, Instant)>,
    running: usize,
    most: usize,
    duration: Duration,
}

type Shared = Arc<Mutex<Calls>>;

fn lasting(duration: Duration) -> Shared {
    Arc::new(Mutex::new(Calls {
        duration,
        ..Calls::default()
    }))
}

async fn call(text: String, calls: &Shared) -> Result<(), BoxError> {
    let duration = {
        let calls = &mut *calls.lock();
        calls.all.push((text.clone(), Instant::now()));
        calls.running += 1;
        calls.most = calls.most.max(calls.running);
        calls.duration
    };
    sleep(duration).await;
    calls.lock().running -= 1;
    match &*text {
        "fails" => Err("500".into()),
        "holds" if calls.lock().all.len() == 1 => Err(Error::hold_back(MINUTE, "429").into()),
        _ => Ok(()),
    }
}

async fn write(tx: &mut Tx, message: Message) -> Result<(), BoxError> {
    handle(tx, &message).await
}

async fn call_in_handler(tx: &mut Tx, text: String, calls: &Shared, message: &Message) -> Result<(), BoxError> {
    call(text, calls).await?;
    handle(tx, message).await
}

pub(crate) async fn enqueue(inbox: &Billing, messages: impl IntoIterator<Item = NewMessage>) {
    let mut tx = inbox.store().begin().await.unwrap();
    for message in messages {
        inbox.enqueue(&mut tx, message).await.unwrap();
    }
    inbox.store().commit(tx).await.unwrap();
}

pub(crate) fn message(subject: &str, text: &str) -> NewMessage {
    NewMessage::new(format!("{subject} {text}"), text)
        .unwrap()
        .subject(subject)
}

#[tokio::test(start_paused = true)]
async fn route_has_its_own_attempts_and_backoff() {
    let (inbox, broker, calls) = (billing(), MemoryBroker::new(), Shared::default());
    let patient = Route::subject("patient").attempts(4).backoff(10 * SECOND, 10 * SECOND);
    let routes = Routes::new(Arc::clone(&calls)).on_step(patient, call);
    let routes = routes.on("usual", async |_: &mut Tx, (): ()| Err::<(), BoxError>("500".into()));
    broker.publish("patient", "patient", "fails");
    broker.publish("usual", "usual", "");
    let consumer = process(&inbox, &broker).attempts(2).until(sleep(2 * MINUTE));
    consumer.run_parallel(routes).await.unwrap();

    let dead = inbox.list_pending(PendingState::Dead, None, 9).await.unwrap();
    let mut attempts: Vec<_> = dead
        .iter()
        .map(|dead| (&*dead.message.subject, dead.message.attempt))
        .collect();
    attempts.sort_unstable();
    assert_eq!(attempts, [("patient", 4), ("usual", 2)]);
    let calls = &calls.lock().all;
    assert!(calls.len() == 4 && calls.windows(2).all(|pair| pair[1].1 - pair[0].1 >= 10 * SECOND));
}

#[tokio::test(start_paused = true)]
async fn route_has_its_own_time_limit_and_is_not_stuck_within_it() {
    let (inbox, broker) = (billing(), MemoryBroker::new());
    let route = |subject, limit| Route::subject(subject).handler_timeout(limit);
    let routes = Routes::new(lasting(2 * MINUTE))
        .on_step(route("long step", 3 * MINUTE), call)
        .on(route("long handler", 3 * MINUTE), call_in_handler)
        .on_step(route("short", SECOND), call)
        .on_step("usual", call);
    for subject in ["long step", "long handler", "short", "usual"] {
        broker.publish(subject, subject, "");
    }
    let consumer = process(&inbox, &broker).attempts(1).concurrency(4);
    let status = consumer.status();
    let later = async move {
        sleep(100 * SECOND).await;
        assert_eq!(status.get(), Status::Working);
        sleep(MINUTE).await;
    };
    assert_eq!(consumer.until(later).run_parallel(routes).await.unwrap().processed, 2);
    let dead = inbox.list_pending(PendingState::Dead, None, 9).await.unwrap();
    assert!(
        dead[0].error.contains("than 1s") && dead[1].error.contains("than 60s"),
        "{dead:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn full_route_holds_no_other_up() {
    for is_enqueued in [false, true] {
        let (inbox, broker, calls) = (billing(), MemoryBroker::new(), lasting(10 * SECOND));
        let slow = (0..10_000).map(|number| message("slow", &number.to_string()));
        let all = slow.chain([message("fast", "fast")]);
        if is_enqueued {
            enqueue(&inbox, all).await;
        } else {
            all.for_each(|NewMessage { message, .. }| {
                broker.publish(&message.subject, &message.original_id, message.payload);
            });
        }
        let routes = Routes::new(Arc::clone(&calls)).on_step(Route::subject("slow").concurrency(3), call);
        let consumer = process(&inbox, &broker).attempts(1).batch(10).concurrency(8);
        let run = consumer
            .until(sleep(45 * SECOND))
            .run_parallel(routes.on("fast", write));
        let watch = async {
            sleep(5 * SECOND).await;
            assert_eq!(effects(&inbox), ["fast"]);
        };
        let counts = tokio::join!(run, watch).0.unwrap();
        let calls = calls.lock();
        assert_eq!((calls.most, calls.all.len(), counts.failed), (3, 15, 0));
    }
}

#[tokio::test(start_paused = true)]
async fn fast_route_works_its_line_off_at_its_cap() {
    let (inbox, broker, calls) = (billing(), MemoryBroker::new(), lasting(SECOND / 100));
    for number in 0..1_000 {
        broker.publish("capped", &number.to_string(), "");
    }
    let routes = Routes::new(Arc::clone(&calls)).on(Route::subject("capped").concurrency(2), call_in_handler);
    let consumer = process(&inbox, &broker).concurrency(4).until(sleep(6 * SECOND));
    assert_eq!(consumer.run_parallel(routes).await.unwrap().processed, 1_000);
    assert_eq!(calls.lock().most, 2);
}

#[tokio::test(start_paused = true)]
async fn line_of_a_cap_outlasts_its_process_and_the_cap() {
    let (inbox, calls) = (billing(), lasting(SECOND));
    enqueue(&inbox, (0..30).map(|number| message("slow", &number.to_string()))).await;
    let capped = Route::subject("slow").concurrency(1);
    let mut processed = Vec::new();
    for (route, time) in [(capped.clone(), 5), (capped, 5), (Route::subject("slow"), 7)] {
        let consumer = Consumer::from_store(inbox.clone()).attempts(1).concurrency(4);
        let run = consumer.until(sleep((2 * time - 1) * SECOND / 2));
        let routes = Routes::new(Arc::clone(&calls)).on_step(route, call);
        processed.push(run.run_parallel(routes).await.unwrap().processed);
    }
    assert_eq!(processed, [5, 5, 20]);
    assert_nothing_is_left(&inbox).await;
}

#[tokio::test(start_paused = true)]
async fn cap_works_on_a_store_without_pending_messages() {
    let (broker, calls) = (MemoryBroker::new(), lasting(2 * SECOND));
    for number in 0..20 {
        broker.publish("slow", &number.to_string(), "");
    }
    let consumer = Consumer::new(broker, Inbox::new(Store::without_pending(), "billing").unwrap());
    let routes = Routes::new(Arc::clone(&calls)).on_step(Route::subject("slow").concurrency(2), call);
    let run = consumer.concurrency(4).until(sleep(21 * SECOND)).run_parallel(routes);
    assert_eq!((run.await.unwrap().processed, calls.lock().most), (20, 2));
}

#[tokio::test(start_paused = true)]
async fn line_of_a_cap_moves_on_a_store_that_cannot_call_it() {
    let (broker, calls) = (MemoryBroker::new(), lasting(2 * SECOND));
    for number in 0..10 {
        broker.publish("slow", &number.to_string(), "");
    }
    let consumer = Consumer::new(broker, Inbox::new(Store::new(), "billing").unwrap());
    let routes = Routes::new(Arc::clone(&calls)).on_step(Route::subject("slow").concurrency(2), call);
    let run = consumer.concurrency(4).until(sleep(40 * SECOND)).run_parallel(routes);
    assert_eq!((run.await.unwrap().processed, calls.lock().most), (10, 2));
}

#[tokio::test(start_paused = true)]
async fn shard_that_is_down_keeps_no_place_under_a_cap() {
    let (broker, calls, now) = (MemoryBroker::new(), lasting(2 * SECOND), Instant::now());
    let shard = |time| {
        let (store, hook) = (billing().store().clone(), Unreachable(time));
        Inbox::new(Hooked { store, hook }, "billing").unwrap()
    };
    let shards = vec![shard(now..now), shard(now + SECOND..now + 9 * MINUTE)];
    let consumer = Consumer::new(broker.clone(), shards[0].clone());
    let consumer = consumer.sharded(shards, |message| usize::from(message.payload == b"down"));
    let routes = Routes::new(Arc::clone(&calls)).on_step(Route::subject("slow").concurrency(1), call);
    let publish = async {
        sleep(SECOND / 2).await;
        for (id, text) in [("1", "down"), ("2", "up"), ("3", "up")] {
            broker.publish("slow", id, text);
        }
    };
    let run = consumer.concurrency(4).until(sleep(20 * SECOND)).run_parallel(routes);
    assert_eq!(
        (tokio::join!(run, publish).0.unwrap().processed, calls.lock().most),
        (2, 1)
    );
}

/// Caps meet keys, batches, limits, other routes and several durations. No message waits for its hint.
#[tokio::test(start_paused = true)]
async fn cap_keeps_the_order_of_keys_and_runs_each_step_once() {
    for seed in 0..30 {
        let random = Random::new(seed);
        let below = |end| random.below(end) as usize;
        let (inbox, broker) = (billing(), MemoryBroker::new());
        let calls = lasting([SECOND / 100, SECOND / 3, 2 * SECOND][below(3)]);
        let (cap, keys) = (1 + below(3), 1 + random.below(20));
        let mut capped = 0;
        for number in 0..100 {
            let (key, is_capped) = (below(keys), random.below(3) > 0);
            let subject = if is_capped { "capped" } else { "free" };
            broker.publish(subject, &number.to_string(), format!("{key} {number:03}"));
            capped += usize::from(is_capped);
        }
        let mut route = Route::subject("capped").concurrency(cap);
        if random.below(3) == 0 {
            route = route.rate_limit(5, SECOND);
        }
        let step = async |text: String, calls: &Shared| call(text.clone(), calls).await.map(|()| text);
        let note = async |tx: &mut Tx, text: String| {
            tx.apply(|effects| effects.push(text));
            Ok::<_, BoxError>(())
        };
        let routes = Routes::new(Arc::clone(&calls)).on_prepared(route, step, note);
        let consumer = process(&inbox, &broker)
            .in_order_of(|message| message.payload[..2].escape_ascii().to_string())
            .attempts(1);
        let consumer = consumer.batch(1 + 4 * below(2)).concurrency(4);
        let observed = inbox.clone();
        let run = consumer.until(WAIT.until("all effects", move || effects(&observed).len() == 100));
        run.run_parallel(routes.on("free", write)).await.unwrap();

        for key in 0..keys {
            let is_own = |effect: &String| effect.starts_with(&format!("{key} "));
            assert!(effects(&inbox).into_iter().filter(is_own).is_sorted(), "seed {seed}");
        }
        let calls = calls.lock();
        assert!(calls.most <= cap && calls.all.len() == capped, "seed {seed}");
    }
}

#[tokio::test(start_paused = true)]
async fn routes_share_a_limit_and_its_hold() {
    let (inbox, broker, calls) = (billing(), MemoryBroker::new(), Shared::default());
    let route = |subject, runs| Route::subject(subject).shared_rate_limit("carrier", runs, SECOND);
    let routes = |second_rate| {
        let routes = Routes::new(Arc::clone(&calls)).on_step(route("labels", 10), call);
        routes.on(route("pickups", second_rate), call_in_handler)
    };
    let refused = process(&inbox, &broker).run_parallel(routes(11)).await.unwrap_err();
    assert!(refused.kind() == ErrorKind::InvalidInput && refused.to_string().contains("different rates"));

    broker.publish("labels", "first", "holds");
    let run = process(&inbox, &broker)
        .until(sleep(MINUTE + 20 * SECOND))
        .run_parallel(routes(10));
    let watch = async {
        sleep(SECOND).await;
        for number in 0..500 {
            broker.publish(["pickups", "labels"][number % 2], &number.to_string(), "");
        }
        sleep(55 * SECOND).await;
        assert_eq!(inbox.holds().await.unwrap().len(), 1);
        assert_eq!(calls.lock().all.len(), 1);
    };
    tokio::join!(run, watch).0.unwrap();
    let (all, pickups) = (calls.lock().all.len(), effects(&inbox).len());
    assert!(
        (170..=205).contains(&all) && (70..=130).contains(&pickups),
        "{all} {pickups}"
    );
}

#[tokio::test]
async fn kit_applies_the_policy_of_a_route_and_repeats_a_step() {
    let (inbox, calls) = (billing(), Shared::default());
    let route = Route::subject("mails")
        .concurrency(1)
        .attempts(3)
        .backoff(MINUTE, MINUTE);
    let kit = TestKit::new(&inbox, Routes::new(Arc::clone(&calls)).on_step(route, call));
    let delivered = kit
        .deliver([message("mails", "fails"), message("mails", "sent")])
        .await
        .unwrap();
    assert_eq!((delivered.processed, delivered.dead_letters[0].message.attempt), (1, 3));
    assert!(calls.lock().all.iter().filter(|(text, _)| text == "sent").count() > 1);
}
