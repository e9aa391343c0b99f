//! Counts what many subjects, long texts and bursts cost, at one size and at ten times that. The benchmark `growth` has the
//! times and the memory on real servers.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use inbox_consumer::{Consumer, Routes, Status};
use inbox_core::store::internal::Hooked;
use inbox_core::{BoxError, Inbox, Message, MessageId, NewMessage};
use inbox_test_support::{Logs, Wait};
use tokio::time::{Instant, sleep};

use crate::destinations::send;
use crate::floods::{Requests, write};
use crate::outbox::{Answer, Scripted, drain, event, outbox_with};
use crate::route_policies::{enqueue, message};
use crate::store::{Setup, Tx};
use crate::timers::{SECOND, billing, effects};

/// The clock is simulated.
const WAIT: Wait = Wait::seconds(300).every_millis(10);

fn events(count: usize, subject: fn(usize) -> String) -> impl Iterator<Item = NewMessage> {
    (0..count).map(move |number| event(number.to_string()).subject(subject(number)))
}

fn paid(number: usize) -> String {
    format!("orders.{number}.paid")
}

/// Returns a word without digits.
fn name(number: usize) -> String {
    number
        .to_string()
        .bytes()
        .map(|digit| char::from(digit - b'0' + b'k'))
        .collect()
}

fn confirming_only(healthy: &'static str, otherwise: Answer) -> Scripted {
    Scripted::new(move |message, _| {
        if message.subject == healthy {
            Answer::Confirms
        } else {
            otherwise
        }
    })
}

/// Returns how long an event waits behind those for a silent stream, and how many were sent meanwhile.
async fn pass(silent: impl Iterator<Item = NewMessage>, healthy: &'static str) -> (Duration, usize) {
    let outbox = outbox_with(silent.chain([event("healthy").subject(healthy)])).await;
    let broker = confirming_only(healthy, Answer::Hangs);
    let began = Instant::now();
    let relay = tokio::spawn(outbox.relay(broker.clone()).batch(50).run());
    WAIT.until("the healthy event", || broker.ids() == ["healthy"]).await;
    relay.abort();
    (began.elapsed(), broker.answers.load(Relaxed))
}

#[tokio::test(start_paused = true)]
async fn many_subjects_of_a_silent_stream_cost_little_more_than_one() {
    for count in [200, 2_000] {
        let (with_one, _) = pass(events(count, |_| "orders".into()), "invoices").await;
        let (wait, sent) = pass(events(count, paid), "invoices.17.paid").await;
        println!("{count}: {sent} sent, and {wait:?} instead of {with_one:?}");
        assert!(wait <= 3 * with_one && sent < 180);
    }
}

#[tokio::test(start_paused = true)]
async fn dissimilar_subject_passes_ten_thousand_of_a_silent_stream() {
    let (wait, sent) = pass(events(10_000, paid), "invoices").await;
    assert!(wait < 2 * SECOND && sent < 200, "{wait:?}, {sent}");
}

#[tokio::test(start_paused = true)]
async fn full_stream_of_one_shop_delays_no_event_of_another() {
    let outbox = outbox_with(events(500, |number| format!("orders.1.{number}"))).await;
    let broker = Scripted::new(|message, _| {
        if message.subject.starts_with("orders.1.") {
            Answer::IsDown
        } else {
            Answer::Confirms
        }
    });
    let relay = tokio::spawn(outbox.relay(broker.clone()).run());
    sleep(SECOND).await;
    for number in 1..=40 {
        let healthy = event(format!("healthy {number}")).subject(format!("orders.2.{number}"));
        send(&outbox, healthy).await;
        sleep(SECOND / 10).await;
        assert_eq!(broker.ids().len(), number);
    }
    relay.abort();
}

#[tokio::test(start_paused = true)]
async fn ids_can_have_any_form_and_position() {
    let uuid = |number: usize| format!("orders-{}", MessageId::new(number.to_string()).unwrap());
    for (silent, healthy) in [
        (events(500, |number| format!("orders.{}", name(number))), "invoices.ann"),
        (events(500, |number| format!("shop{number}.orders")), "shop1.invoices"),
        (events(500, |number| format!("shop.{number}.orders")), "shop.1.invoices"),
        (events(500, |number| format!("eu1.orders.{number}")), "eu2.orders.1"),
        (events(500, uuid), "invoices-1"),
    ] {
        let (wait, sent) = pass(silent, healthy).await;
        assert!(wait < 2 * SECOND && sent < 180, "{healthy}: {wait:?}, {sent}");
    }
}

#[tokio::test(start_paused = true)]
async fn healthy_subject_is_found_among_failing_ones_that_look_alike() {
    for answer in [Answer::IsDown, Answer::Hangs] {
        for count in [1, 20, 200] {
            let outbox = outbox_with(events(count, |number| format!("orders.{number}"))).await;
            let broker = confirming_only("orders.999", answer);
            let relay = tokio::spawn(outbox.relay(broker.clone()).run());
            for round in 1..=2 {
                sleep(5 * SECOND).await;
                let began = Instant::now();
                send(&outbox, event(format!("healthy {round}")).subject("orders.999")).await;
                WAIT.until("the healthy event", || broker.ids().len() == round).await;
                println!("{count}: {:?}", began.elapsed());
                let needs_a_probe = matches!(answer, Answer::Hangs) && count == 200 && round == 1;
                assert!(needs_a_probe || began.elapsed() < SECOND / 10);
            }
            relay.abort();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn many_slow_subjects_get_few_probes_and_recover_together() {
    // The first outage lasts longer than the relay remembers a family without slow calls.
    for (count, seconds, most_failures) in [(100, 45, 600), (1_000, 6, 250)] {
        let outbox = outbox_with(events(count, paid)).await;
        let end = Instant::now() + seconds * SECOND;
        let broker = Scripted::new(move |_, _| {
            if Instant::now() < end {
                Answer::IsDown
            } else {
                Answer::Confirms
            }
        });
        let slow = broker.clone().answering_after(SECOND * 6 / 10);
        let relay = tokio::spawn(outbox.relay(slow).batch(50).run());
        outbox.drained().await.unwrap();
        relay.abort();
        assert_eq!(broker.ids().len(), count);
        let failed = broker.answers.load(Relaxed) - count;
        println!("{count}: {failed} failed, and drained after {:?}", end.elapsed());
        // Two workers need six seconds to publish twenty batches at this speed.
        assert!(failed < most_failures && end.elapsed() < (6 + 6) * SECOND);
    }
}

#[tokio::test(start_paused = true)]
async fn relay_is_unready_only_until_another_has_published_its_messages() {
    for count in [10, 100] {
        let outbox = outbox_with(events(count, paid)).await;
        let relay = outbox.relay(Scripted::new(|_, _| Answer::IsDown));
        let status = relay.status();
        let running = tokio::spawn(relay.run());
        for _ in 0..100 {
            sleep(SECOND / 5).await;
            assert_eq!(status.get(), Status::BrokerUnavailable);
        }
        drain(&outbox, &Scripted::new(|_, _| Answer::Confirms)).await;
        sleep(5 * SECOND).await;
        assert_eq!(status.get(), Status::Working);
        running.abort();
    }
}

/// Returns the requests to the store until the consumer has passed over messages of an unknown type.
async fn requests_to_pass(count: usize, subject: fn(usize) -> String) -> usize {
    let inbox = billing();
    enqueue(&inbox, events(count, subject).chain([message("known", "known")])).await;
    let requests = Arc::new(AtomicUsize::new(0));
    let store = Hooked {
        store: inbox.store().clone(),
        hook: Requests(Arc::clone(&requests)),
    };
    let consumer = Consumer::from_store(Inbox::new(store, "billing").unwrap());
    tokio::select! {
        ended = consumer.run_parallel(Routes::new(()).on("known", write)) => panic!("{ended:?}"),
        () = WAIT.until("the effect", || effects(&inbox) == ["known"]) => requests.load(Relaxed),
    }
}

#[tokio::test(start_paused = true)]
async fn unknown_type_with_many_subjects_costs_as_much_as_with_one() {
    for count in [300, 3_000] {
        let with_one = requests_to_pass(count, |_| "orders".into()).await;
        let with_many = requests_to_pass(count, paid).await;
        println!("{count}: {with_many} requests instead of {with_one}");
        assert!(with_many <= with_one + 15);
    }
}

async fn quote(_: &mut Tx, message: Message) -> Result<(), BoxError> {
    Err(format!("cannot read {}: no number", String::from_utf8(message.payload)?).into())
}

#[tokio::test(start_paused = true)]
async fn long_texts_are_cut_in_errors_and_logs_but_not_in_the_message() {
    let mut sizes = Vec::new();
    for bytes in [20_000, 200_000] {
        let (logs, _guard) = Logs::collect(&[("inbox", tracing::Level::TRACE)]);
        let setup = Setup::new();
        let long = "x".repeat(bytes);
        setup.broker.publish(&long, &long, long.as_str());
        let routes = Routes::new(()).on("*", quote);
        setup.consumer().attempts(2).run_parallel(routes).await.unwrap();
        let dead = setup.find(&long).await.unwrap();
        assert!(dead.error.starts_with("cannot read x") && dead.error.ends_with("x: no number"));
        assert!(dead.message.payload == long.as_bytes() && dead.message.subject == long);
        assert_eq!(logs.count("code=message_failed"), 2);
        sizes.push((dead.error.len(), logs.take_text().len()));
    }
    println!("{sizes:?}");
    assert!(sizes[0].0 <= 4_096 && sizes[0] == sizes[1]);
}

#[tokio::test(start_paused = true)]
async fn batch_ends_at_its_bytes() {
    for (count, bytes, largest) in [(20, 100_000, 20), (20, 1_000_000, 8), (2, 10_000_000, 1)] {
        let setup = Setup::new();
        for number in 0..count {
            setup.broker.publish("orders", &number.to_string(), vec![0; bytes]);
        }
        let seen = AtomicUsize::new(0);
        let consumer = setup.consumer().batch(100).ignore_payloads();
        let run = consumer.run_batches(async |_, messages| {
            seen.fetch_max(messages.len(), Relaxed);
            Ok::<_, BoxError>(())
        });
        assert_eq!(run.await.unwrap().processed, count);
        assert_eq!(seen.load(Relaxed), largest);
    }
}

#[cfg(feature = "metrics")]
#[tokio::test(start_paused = true)]
async fn dropped_outbox_keeps_its_task_only_while_it_has_messages() {
    let setup = Setup::new();
    let outbox = |tenant: usize| inbox_consumer::Outbox::new(&setup.inbox.for_group(name(tenant)).unwrap()).unwrap();
    let lasting_tasks = async || {
        sleep(31 * SECOND).await;
        tokio::runtime::Handle::current().metrics().num_alive_tasks()
    };
    for tenants in [50, 500] {
        let outboxes: Vec<_> = (0..tenants).map(outbox).collect();
        let kept = outbox(0);
        assert_eq!(lasting_tasks().await, tenants);
        send(&outboxes[1], event(tenants.to_string())).await;
        drop(outboxes);
        assert_eq!(lasting_tasks().await, 2);
        drop(kept);
        drain(&outbox(1), &Scripted::new(|_, _| Answer::Confirms)).await;
        assert_eq!(lasting_tasks().await, 0);
    }
}
