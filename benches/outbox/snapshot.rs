//! The time of `send` for one busy ordering key, while a report keeps PostgreSQL from removing the published rows.

use std::time::{Duration, Instant};

use inbox::NewMessage;
use inbox::nats::JetStreamPublisher;
use inbox::postgres::sqlx;

use crate::setup::{INVOICES, Setup, median};

const WITHOUT_REPORT: Duration = Duration::from_secs(5);
const WITH_REPORT: Duration = Duration::from_secs(40);

pub(crate) async fn compare(setup: &Setup) {
    setup.fill(0).await;
    let relay = tokio::spawn(setup.outbox.relay(JetStreamPublisher::new(setup.context.clone())).run());
    let mut sent = 0;
    let usual = send_for(setup, WITHOUT_REPORT, &mut sent).await;
    let before = sent;

    let mut report = setup.pool.begin().await.unwrap();
    let snapshot = "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT count(*) FROM inbox_events";
    sqlx::raw_sql(snapshot).execute(&mut *report).await.unwrap();
    let beside = send_for(setup, WITH_REPORT, &mut sent).await;
    report.rollback().await.unwrap();

    println!("{:<24} {usual:>7.0} µs {:>6.2}", "send", 1.0);
    println!(
        "{:<24} {beside:>7.0} µs {:>6.2}, after {} messages",
        "beside a snapshot",
        beside / usual,
        sent - before
    );
    setup.outbox.drained().await.unwrap();
    relay.abort();
    setup.check_and_clear(sent).await;
}

/// Sends one message after the other. Returns the median microseconds of the last ones, without their commits.
async fn send_for(setup: &Setup, duration: Duration, sent: &mut u32) -> f64 {
    let (end, mut times) = (Instant::now() + duration, Vec::new());
    while Instant::now() < end {
        *sent += 1;
        let event = NewMessage::new(format!("invoice-{sent}"), "250").unwrap();
        let event = event.subject(INVOICES).ordering_key("customer-7");
        let mut tx = setup.pool.begin().await.unwrap();
        let start = Instant::now();
        setup.outbox.send(&mut tx, event).await.unwrap();
        times.push(start.elapsed().as_secs_f64() * 1e6);
        tx.commit().await.unwrap();
    }
    median(times.into_iter().rev().take(1_000))
}
