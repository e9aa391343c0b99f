//! One start and stop, and the probes.

use std::sync::Arc;
use std::time::Duration;

use inbox_consumer::{Consumer, MemoryBroker, Outbox, Service, Status, handler_fn};
use inbox_core::{BoxError, ErrorKind, Inbox, MemoryInbox, Message, MessageId, NewMessage};
use inbox_test_support::warnings;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::outbox::{Answer, Scripted, event, outbox_with};
use crate::status::line::{Line, Outage};
use crate::store::{Effects, Setup, Tx, handle};

const SECOND: Duration = Duration::from_secs(1);

fn with_consumer(setup: &Setup) -> Service {
    Service::new().consumer(
        Consumer::new(setup.broker.clone(), setup.inbox.clone()),
        handler_fn(handle),
    )
}

#[tokio::test(start_paused = true)]
async fn last_request_is_finished_and_its_message_published_before_tasks_end() {
    let (setup, published, ticks) = (Setup::new(), MemoryBroker::new(), Arc::new(Mutex::new(0)));
    let (outbox, ticking) = (Outbox::new(&setup.inbox).unwrap(), Arc::clone(&ticks));
    let service = with_consumer(&setup)
        .until(sleep(SECOND))
        .relay(outbox.relay(published.clone()));
    let (probes, inbox) = (service.probes(), setup.inbox.clone());
    let service = service.server(|stop| async move {
        stop.await;
        sleep(5 * SECOND).await;
        assert!(!probes.is_ready() && probes.is_alive());
        let send = async |tx: &mut Tx| outbox.send(tx, NewMessage::new("last", "")?.subject("events")).await;
        inbox.process(MessageId::new("request")?, send).await.map(drop)
    });
    let task = async move {
        loop {
            *ticking.lock() += 1;
            sleep(SECOND).await;
        }
    };
    service.task(task).run().await.unwrap();
    assert_eq!((published.unacknowledged(), *ticks.lock()), (1, 7));
}

#[tokio::test(start_paused = true)]
async fn first_error_stops_all_parts_and_is_returned() {
    let (setup, started) = (Setup::new(), Instant::now());
    let hanging = |_| std::future::pending::<Result<(), BoxError>>();
    let failing_later = |stop| async move {
        stop.await;
        Err("second")
    };
    let service = with_consumer(&setup)
        .until(sleep(999 * SECOND))
        .server(hanging)
        .server(failing_later);
    let drop_tables = async {
        sleep(SECOND).await;
        setup.store().fail_with(ErrorKind::Schema);
    };
    assert_eq!(
        tokio::join!(service.run(), drop_tables).0.unwrap_err().kind(),
        ErrorKind::Schema
    );
    assert!((31..33).contains(&started.elapsed().as_secs()));

    let panicking = with_consumer(&Setup::new())
        .until(sleep(SECOND))
        .task(async { panic!("test panic") });
    let error = panicking.run().await.unwrap_err().to_string();
    assert!(
        error.starts_with("the task at ") && error.ends_with(" has panicked"),
        "{error}"
    );
    assert_eq!(Service::new().run().await.unwrap_err().kind(), ErrorKind::InvalidInput);
}

#[tokio::test(start_paused = true)]
async fn readiness_follows_the_store_and_the_broker() {
    let setup = Setup::new();
    let service = with_consumer(&setup).until(std::future::pending());
    let (readiness, liveness) = (service.probes().readiness(), service.probes().liveness());
    let running = tokio::spawn(service.run());
    let cases = [
        (false, true, 503, "starting"),
        (true, false, 503, "the broker is unavailable"),
        (true, true, 200, "working"),
        (false, true, 503, "the store is unavailable"),
        (true, false, 503, "the broker is unavailable"),
        (true, true, 200, "working"),
    ];
    for (has_store, has_broker, code, status) in cases {
        setup.store().set_down(!has_store);
        setup.broker.set_available(has_broker);
        sleep(10 * SECOND).await;
        let (ready, text) = readiness().await;
        assert_eq!((ready.as_u16(), text), (code, format!("consumer billing: {status}\n")));
        assert_eq!(liveness().await.0, 200);
    }
    running.abort();
    sleep(SECOND).await;
    assert_eq!(liveness().await.0, 503);
}

#[tokio::test(start_paused = true)]
async fn consumer_whose_task_is_blocked_is_stuck() {
    async fn slow(_: &mut Tx, _: &Message) -> Result<(), BoxError> {
        sleep(50 * SECOND).await;
        Ok(())
    }
    let setup = Setup::new();
    setup.publish(["a", "b", "c", "d"]);
    let consumer = setup.consumer();
    let status = consumer.status();
    let mut run = Box::pin(consumer.run_parallel(handler_fn(slow)));
    assert!(tokio::time::timeout(120 * SECOND, &mut run).await.is_err());
    assert_eq!(status.get(), Status::Working);
    // Nobody polls it, as if a handler blocked its thread.
    sleep(71 * SECOND).await;
    assert_eq!(status.get(), Status::Stuck);
    run.await.unwrap();
    assert_eq!(status.get(), Status::Stopped);
}

#[tokio::test(start_paused = true)]
async fn whole_stop_has_one_deadline_while_the_store_is_down() {
    for outage in [Outage::Refused, Outage::Frozen, Outage::Restarted] {
        let (store, broker) = (Line::to(MemoryInbox::with_state(Effects::new())), MemoryBroker::new());
        let inbox = Inbox::new(store.clone(), "billing").unwrap();
        let outbox = outbox_with([event("a")]).await;
        let started = Instant::now();
        let service = Service::new()
            .relay(Outbox::new(&inbox).unwrap().relay(MemoryBroker::new()))
            .relay(outbox.relay(Scripted::new(|_, _| Answer::Hangs)))
            .consumer(Consumer::new(broker.clone(), inbox), handler_fn(handle))
            .server(|_| std::future::pending::<Result<(), BoxError>>());
        let fail = async move {
            sleep(SECOND).await;
            store.set(Some(outage));
            broker.publish("orders", "one", "one");
            sleep(SECOND).await;
        };
        service.until(fail).run().await.unwrap();
        let stop = started.elapsed().saturating_sub(2 * SECOND);
        assert!((30..=32).contains(&stop.as_secs()), "{outage:?}: {stop:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn deadline_leaves_a_consumer_the_time_that_it_was_given() {
    async fn slow(tx: &mut Tx, message: &Message) -> Result<(), BoxError> {
        sleep(50 * SECOND).await;
        handle(tx, message).await
    }
    let setup = Setup::new();
    setup.publish(["one"]);
    let service = Service::new().consumer_with(setup.consumer(), |consumer| {
        consumer.shutdown_timeout(Duration::MAX).run_parallel(handler_fn(slow))
    });
    service.until(sleep(SECOND)).run().await.unwrap();
    assert_eq!(setup.store().effects(), ["one"]);
}

#[tokio::test(start_paused = true)]
async fn task_that_returns_is_named_in_a_warning() {
    let service = with_consumer(&Setup::new()).until(std::future::pending());
    let service = service.task(std::future::pending());
    let (service, line) = (service.task(sleep(SECOND)), line!());
    let warnings = warnings("", async { service.run().await.unwrap() }).await;
    let name = format!("task at {}:{line}", file!());
    assert!(matches!(&warnings[..], [only] if only.contains(&name)), "{warnings:?}");
}

#[tokio::test(start_paused = true)]
async fn readiness_can_leave_the_broker_out() {
    let (setup, outbox) = (Setup::new(), outbox_with([event("a")]).await);
    let relay = outbox.relay(setup.broker.clone());
    let service = with_consumer(&setup).relay(relay).until(sleep(45 * SECOND));
    let all = service.probes();
    let chosen = all.ready_if(|_, status| status.is_ready() || status == Status::BrokerUnavailable);
    let one = all.ready_if(|name, status| name != "consumer billing" || status.is_ready());
    setup.broker.set_available(false);
    let running = tokio::spawn(service.run());
    let look = async || {
        sleep(10 * SECOND).await;
        [&all, &chosen, &one].map(inbox_consumer::Probes::is_ready)
    };
    assert_eq!(look().await, [false, true, false]);
    let (code, text) = chosen.readiness()().await;
    assert_eq!(
        (code.as_u16(), text.matches("the broker is unavailable").count()),
        (200, 2)
    );
    setup.store().set_down(true);
    assert_eq!(look().await, [false, false, false]);
    setup.store().set_down(false);
    setup.broker.set_available(true);
    assert_eq!(look().await, [true, true, true]);
    outbox.inbox().store().set_down(true);
    assert_eq!(look().await, [false, false, true]);
    assert_eq!(look().await, [false, false, false]);
    running.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn servers_stop_only_after_they_were_not_ready_for_the_drain_time() {
    let service = with_consumer(&Setup::new()).until(sleep(SECOND)).drain_time(7 * SECOND);
    let (probes, started) = (service.probes(), Instant::now());
    let service = service.server(|stop| async move {
        sleep(SECOND / 2).await;
        assert!(probes.is_ready());
        sleep(SECOND).await;
        assert!(!probes.is_ready() && probes.is_alive());
        stop.await;
        assert_eq!(started.elapsed().as_secs(), 8);
        assert!(!probes.is_ready() && probes.is_alive());
        Ok::<_, BoxError>(())
    });
    service.run().await.unwrap();

    let without_server = with_consumer(&Setup::new()).until(sleep(SECOND)).drain_time(7 * SECOND);
    without_server.run().await.unwrap();
    assert_eq!(started.elapsed().as_secs(), 9);

    let too_long = with_consumer(&Setup::new()).drain_time(30 * SECOND);
    assert_eq!(too_long.run().await.unwrap_err().kind(), ErrorKind::InvalidInput);
}
