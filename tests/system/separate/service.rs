//! Runs the examples `service` and `consumer` on PostgreSQL and JetStream.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

mod order_service;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use inbox::Inbox;
use inbox::nats::async_nats::{self, jetstream};
use inbox::postgres::{PostgresInbox, sqlx};
use inbox_system_tests::program::example;
use inbox_test_servers::free_port;
use rustix::process::Signal;
use tokio::time::timeout;

use self::order_service::{
    Servers, TIMEOUT, WAIT, assert_ends_well, place_orders, request, signal, wait_for_readiness,
};

/// Runs the example's own tests here, because a test program of its own would take longer to compile.
#[allow(dead_code, reason = "nothing calls its `main`")]
#[path = "../../../examples/service.rs"]
mod with_the_kit;

const CLIENTS: i64 = 3;

#[tokio::test]
async fn sigterm_under_load_cuts_nothing_off_and_requests_outlast_the_broker() {
    let (mut servers, port) = (Servers::start().await, free_port());
    servers.prepare_the_shop().await;
    let (process, stopping) = servers.run(example("service"), port);
    wait_for_readiness(port, "200", "consumer orders: working").await;
    let is_last = Arc::new(AtomicBool::new(false));
    let start = |client| tokio::spawn(place_orders(port, client, Arc::clone(&is_last)));
    let clients: Vec<_> = (0..CLIENTS).map(start).collect();
    servers.wait_for_count("SELECT count(*) FROM bookings", 20).await;

    // Locks hold a handler and each client's request in their transactions, so that the signal is sure to meet them.
    let mut locks = servers.pool.begin().await.unwrap();
    sqlx::raw_sql("LOCK bookings").execute(&mut *locks).await.unwrap();
    let handlers = "SELECT count(*) FROM pg_locks WHERE NOT granted AND relation = 'bookings'::regclass";
    servers.wait_for_count(handlers, 1).await;
    sqlx::raw_sql("LOCK orders").execute(&mut *locks).await.unwrap();
    let requests = "SELECT count(*) FROM pg_locks WHERE NOT granted AND relation = 'orders'::regclass";
    servers.wait_for_count(requests, CLIENTS).await;
    is_last.store(true, Ordering::SeqCst);
    signal(&process, Signal::TERM);
    timeout(TIMEOUT, stopping).await.unwrap().unwrap();
    // The server still takes new connections during the drain time.
    let probe = request(port, "GET /ready", "").await.unwrap();
    assert!(probe.starts_with("HTTP/1.1 503"), "{probe}");
    locks.rollback().await.unwrap();

    let mut placed = 0;
    for client in clients {
        placed += client.await.unwrap();
    }
    assert_ends_well(process).await;
    assert_eq!(servers.count("SELECT count(*) FROM orders").await, Some(placed));
    for group in ["orders", "orders-outbox", "orders-api"] {
        let inbox = Inbox::new(PostgresInbox::new(servers.pool.clone()), group).unwrap();
        let left = inbox.count_pending().await.unwrap();
        assert_eq!((left.running, left.leased, left.dead), (0, 0, 0), "{group}");
    }

    // The next process bills the remaining orders.
    let (process, _) = servers.run(example("service"), port);
    let billed = "SELECT count(DISTINCT order_id) FROM bookings";
    servers.wait_for_count(billed, placed).await;
    wait_for_readiness(port, "200", "consumer orders: working").await;
    servers.nats.kill();
    wait_for_readiness(port, "200", "consumer orders: the broker is unavailable").await;
    let response = request(port, "POST /orders", "without the broker").await.unwrap();
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    placed += 1;
    wait_for_readiness(port, "200", "relay orders-outbox: the broker is unavailable").await;
    servers.nats.start_again();
    servers.wait_for_count(billed, placed).await;
    wait_for_readiness(port, "200", "consumer orders: working").await;
    signal(&process, Signal::INT);
    assert_ends_well(process).await;
    assert_eq!(servers.count("SELECT count(*) FROM bookings").await, Some(placed));
}

#[tokio::test]
async fn consumer_writes_an_invoice_and_stops_after_ctrl_c() {
    let servers = Servers::start().await;
    let (process, _) = servers.run(example("consumer"), free_port());
    let jetstream = jetstream::new(servers.client.clone());
    // The server describes a new stream before that accepts messages. The example creates its consumer after both.
    let consumer =
        || jetstream.get_consumer_from_stream::<jetstream::consumer::pull::Config, _, _>("billing", "BILLING");
    WAIT.eventually("the durable consumer", async || consumer().await.is_ok())
        .await;
    let mut headers = async_nats::HeaderMap::new();
    headers.insert("Nats-Msg-Id", "order-17");
    let published = jetstream.publish_with_headers("billing.orders", headers, "250".into());
    published.await.unwrap().await.unwrap();
    let invoices = "SELECT count(*) FROM invoices WHERE order_id = 'order-17' AND cents = 250";
    servers.wait_for_count(invoices, 1).await;
    signal(&process, Signal::INT);
    assert_ends_well(process).await;
}
