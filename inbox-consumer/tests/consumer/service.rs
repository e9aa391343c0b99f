//! One start and stop, and the probes.

use std::sync::Arc;
use std::time::Duration;

use inbox_consumer::{Consumer, MemoryBroker, Outbox, Service, Status, handler_fn};
use inbox_core::{BoxError, ErrorKind, Message, MessageId, NewMessage};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::store::{Setup, Tx, handle};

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
    assert_eq!(panicking.run().await.unwrap_err().to_string(), "the task has panicked");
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
