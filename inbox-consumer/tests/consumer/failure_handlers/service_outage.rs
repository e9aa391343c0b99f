//! The guide's circuit breaker recipe, during a ten-minute outage of another service.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use inbox_consumer::{Consumer, Failed, MemoryBroker, Route, Routes};
use inbox_core::{BoxError, Error};
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::crashes::Connection;
use super::dead;
use crate::store::Tx;
use crate::timers::{MINUTE, SECOND, billing, effects};

const INSTANCES: usize = 3;
/// One message arrives per second, for each of the two routes.
const OUTAGE_SECONDS: usize = 600;
const CLIENT_TIMEOUT: Duration = Duration::from_secs(5);
const HOLD: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Copy, Default)]
enum Health {
    #[default]
    Up,
    RefusesConnections,
    Hangs,
}

#[derive(Default)]
struct Carrier {
    health: Mutex<Health>,
    has_breaker: bool,
}

impl Carrier {
    async fn call(&self) -> io::Result<()> {
        sleep(SECOND / 20).await;
        let health = *self.health.lock();
        match health {
            Health::Up => Ok(()),
            Health::RefusesConnections => Err(io::ErrorKind::ConnectionRefused.into()),
            Health::Hangs => std::future::pending().await,
        }
    }
}

async fn buy_label(text: String, carrier: &Arc<Carrier>) -> Result<String, BoxError> {
    let response = timeout(CLIENT_TIMEOUT, carrier.call()).await;
    match response.unwrap_or_else(|elapsed| Err(elapsed.into())) {
        Ok(()) => Ok(text),
        Err(error) if carrier.has_breaker => Err(Error::hold_back(HOLD, error).into()),
        Err(error) => Err(error.into()),
    }
}

#[allow(clippy::unused_async, reason = "a handler")]
async fn save(tx: &mut Tx, text: String) -> Result<(), BoxError> {
    tx.apply(|effects| effects.push(text));
    Ok(())
}

async fn cancel(tx: &mut Tx, _: Failed<()>) -> Result<(), BoxError> {
    save(tx, "canceled".into()).await
}

/// What happened to the messages of an outage.
#[derive(Debug)]
struct Report {
    labels: usize,
    canceled: usize,
    dead_letters: usize,
    /// The most messages of the other route that were unprocessed a second after the latest one arrived.
    other_backlog: usize,
    /// The time from the end of the outage to the first label.
    resumed_after: Duration,
}

async fn outage(health: Health, has_breaker: bool) -> Report {
    let (inbox, broker) = (billing(), MemoryBroker::with_ack_deadline(30 * SECOND));
    let carrier = Arc::new(Carrier {
        health: Mutex::new(health),
        has_breaker,
    });
    let mut instances = JoinSet::new();
    for _ in 0..INSTANCES {
        let labels = Route::subject("labels").rate_limit(100, SECOND).concurrency(4);
        let routes = Routes::new(Arc::clone(&carrier))
            .on_prepared(labels, buy_label, save)
            .or_else(cancel)
            .on("other", save);
        let consumer = Consumer::new(broker.clone(), Connection::default().to(&inbox));
        instances.spawn(consumer.concurrency(8).run_parallel(routes));
    }
    let count = |text: &str| effects(&inbox).iter().filter(|effect| *effect == text).count();

    let mut other_backlog = 0;
    for sent in 1..=OUTAGE_SECONDS {
        for subject in ["labels", "other"] {
            broker.publish(subject, &format!("{subject} {sent}"), subject);
        }
        sleep(SECOND).await;
        other_backlog = other_backlog.max(sent - count("other"));
    }
    *carrier.health.lock() = Health::Up;
    let recovered = Instant::now();
    while count("labels") == 0 && recovered.elapsed() < 10 * MINUTE {
        sleep(SECOND).await;
    }
    let resumed_after = recovered.elapsed();
    sleep(MINUTE).await;
    assert!(instances.try_join_next().is_none(), "a consumer has stopped");
    Report {
        labels: count("labels"),
        canceled: count("canceled"),
        dead_letters: dead(&inbox).await.len(),
        other_backlog,
        resumed_after,
    }
}

#[tokio::test(start_paused = true)]
async fn holding_the_route_back_fails_no_message_and_delays_no_other_route() {
    for health in [Health::RefusesConnections, Health::Hangs] {
        let report = outage(health, true).await;
        println!("{health:?}: {report:?}");
        assert_eq!(
            (report.labels, report.canceled, report.dead_letters),
            (OUTAGE_SECONDS, 0, 0)
        );
        assert_eq!(report.other_backlog, 0);
        assert!(report.resumed_after < MINUTE);
    }
}

#[tokio::test(start_paused = true)]
async fn without_a_hold_the_outage_runs_the_failure_handler() {
    let report = outage(Health::RefusesConnections, false).await;
    assert!(report.canceled > 0, "{report:?}");
}
