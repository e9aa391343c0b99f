//! Requests on Redis, whose claims take no lock.

use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use axum::Router;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::middleware::map_request;
use axum::routing::{MethodRouter, post};
use inbox_core::input::http_id;
use inbox_core::store::internal::Hooked;
use inbox_core::{Claim, ConsumerGroup, Delivery, Inbox, InboxStore, Key, Result, Transactions, async_trait};
use inbox_http::{IdempotencyLayer, Tx};
use inbox_redis::redis::cmd;
use inbox_redis::{RedisInbox, RedisTx};
use inbox_test_servers::{Proxy, Redis, redis_url, unique_name};
use inbox_test_support::eventually;
use tokio::sync::Semaphore;

use crate::overrun::{Failing, payment, start};
use crate::redirects::assert_redirected_requests_run_later;
use crate::{request, send, with_header};

async fn store() -> RedisInbox {
    let store = RedisInbox::builder().prefix(unique_name()).connect(redis_url());
    store.await.unwrap()
}

fn layer<S: Transactions>(store: S) -> IdempotencyLayer<S> {
    IdempotencyLayer::single_caller(Inbox::new(store, "api").unwrap())
}

pub(crate) fn instance<S: Transactions>(store: S, handler: MethodRouter) -> Router {
    Router::new().route("/orders", handler).layer(layer(store))
}

async fn count(store: &RedisInbox, key: &str) -> u32 {
    let mut tx = store.begin().await.unwrap();
    let count: Option<u32> = tx.query(cmd("GET").arg(key)).await.unwrap();
    count.unwrap_or_default()
}

/// Returns a handler without `Tx` that makes a payment, the number of its payments, and a semaphore whose closing lets
/// it respond.
fn held_payment() -> (MethodRouter, Arc<AtomicU32>, Arc<Semaphore>) {
    let (payments, hold) = (Arc::new(AtomicU32::new(0)), Arc::new(Semaphore::new(0)));
    let (counter, gate) = (Arc::clone(&payments), Arc::clone(&hold));
    let pay = async move || {
        if counter.fetch_add(1, SeqCst) == 0 {
            drop(gate.acquire().await);
        }
        "paid"
    };
    (post(pay), payments, hold)
}

/// Retries a payment on `other` while a current instance is making it, and again afterward.
pub(crate) async fn assert_one_payment(store: impl Transactions, other: impl FnOnce(MethodRouter) -> Router) {
    let (pay, payments, hold) = held_payment();
    let (client, other) = (start(&instance(store, pay.clone()), "a"), other(pay));
    eventually("the payment", async || payments.load(SeqCst) == 1).await;
    let retry = send(&other, request("a", "")).await;
    assert_eq!((retry.status, payments.load(SeqCst)), (409, 1));
    hold.close();
    assert_eq!(client.await.unwrap().body, "paid");
    let retry = send(&other, request("a", "")).await;
    assert_eq!((retry.is_replayed(), payments.load(SeqCst)), (true, 1));
}

#[tokio::test]
async fn handler_without_tx_runs_on_one_instance() {
    let store = store().await;
    assert_one_payment(store.clone(), |pay| instance(store, pay)).await;
}

/// A store that does not forward `claims_lock`, so that the layer treats it as version 0.2.0 treated Redis.
struct Unreserved(RedisInbox);

#[async_trait]
impl InboxStore for Unreserved {
    type Tx = RedisTx;

    async fn try_claim(&self, tx: &mut RedisTx, group: &ConsumerGroup, delivery: Delivery) -> Result<Claim> {
        self.0.try_claim(tx, group, delivery).await
    }

    async fn write_answer(&self, tx: &mut RedisTx, key: &Key, answer: &[u8]) -> Result<()> {
        self.0.write_answer(tx, key, answer).await
    }

    async fn find_answer(&self, key: &Key) -> Result<Option<Vec<u8>>> {
        self.0.find_answer(key).await
    }
}

#[async_trait]
impl Transactions for Unreserved {
    async fn begin(&self) -> Result<RedisTx> {
        self.0.begin().await
    }

    async fn commit(&self, tx: RedisTx) -> Result<()> {
        self.0.commit(tx).await
    }

    async fn rollback(&self, tx: RedisTx) -> Result<()> {
        self.0.rollback(tx).await
    }
}

#[tokio::test]
async fn instances_with_and_without_reservations_recognize_each_others_requests() {
    let store = store().await;
    assert_one_payment(store.clone(), |pay| instance(Unreserved(store.clone()), pay)).await;

    let (pay, payments) = payment(0);
    send(&instance(Unreserved(store.clone()), pay.clone()), request("b", "1")).await;
    let app = instance(store, pay);
    assert!(send(&app, request("b", "1")).await.is_replayed());
    assert_eq!(send(&app, request("b", "2")).await.status, 422);
    assert_eq!(payments.load(SeqCst), 1);
}

#[tokio::test]
async fn middleware_and_handler_with_tx_run_once() {
    static STARTS: AtomicU32 = AtomicU32::new(0);
    let middleware = async |request: Request| {
        STARTS.fetch_add(1, SeqCst);
        request
    };
    let handler = async |mut tx: Tx<RedisInbox>, key: String| {
        tx.pipe().incr(key, 1);
    };
    let (store, orders) = (store().await, unique_name());
    let app = instance(store.clone(), post(handler).layer(map_request(middleware)));
    for is_replayed in [false, true] {
        let reply = send(&app, request("a", orders.clone())).await;
        assert_eq!((reply.status, reply.is_replayed()), (200, is_replayed));
    }
    assert_eq!((STARTS.load(SeqCst), count(&store, &orders).await), (1, 1));
}

#[tokio::test]
async fn round_trips_of_a_handler_with_tx() {
    let server = Redis::start(&Redis::DURABLE);
    let proxy = Proxy::before("127.0.0.1", server.port());
    let url = format!("redis://127.0.0.1:{}", proxy.port());
    let store = RedisInbox::builder().connect(url).await.unwrap();
    let handler = async |mut tx: Tx<RedisInbox>, status: String| {
        tx.pipe().incr(unique_name(), 1);
        status.parse::<StatusCode>().unwrap()
    };
    let app = instance(store, post(handler));
    // The first round also opens connections and checks the server.
    let mut round_trips = Vec::new();
    for (key, other) in [("a", "b"), ("c", "d")] {
        round_trips.clear();
        for (key, status) in [(key, "200"), (key, "200"), (other, "502")] {
            assert_eq!(send(&app, request(key, status)).await.status.to_string(), status);
            round_trips.push(proxy.round_trips());
        }
    }
    assert_eq!(round_trips, [5, 4, 7], "a new request, its retry, and a failure");
}

#[tokio::test]
async fn request_can_be_repeated_or_corrected_at_once_after_an_error_that_is_not_stored() {
    let respond = |status: String| status.parse::<StatusCode>().unwrap();
    let with_tx = async move |_: Tx<RedisInbox>, status: String| respond(status);
    for handler in [post(with_tx), post(async move |status: String| respond(status))] {
        let app = instance(store().await, handler);
        for (key, body, status, is_replayed) in [
            ("a", "502", 502, false),
            ("a", "502", 502, false),
            ("a", "415", 415, false),
            ("a", "200", 200, false),
            ("a", "200", 200, true),
            ("a", "502", 422, false),
            ("b", "404", 404, false),
            ("b", "404", 404, true),
            ("b", "200", 422, false),
        ] {
            let reply = send(&app, request(key, body)).await;
            assert_eq!((reply.status, reply.is_replayed()), (status, is_replayed), "{body}");
        }
    }
}

#[tokio::test]
async fn request_has_not_ended_until_its_response_is_stored() {
    let store = store().await;
    let inbox = Inbox::new(store.clone(), "api").unwrap();
    let app = instance(
        store,
        post(async |status: String| status.parse::<StatusCode>().unwrap()),
    );
    let id = http_id("POST", "/orders", None, "a").unwrap();
    for (body, status, resolution) in [("502", "unknown", "unfinished"), ("200", "ended", "processed")] {
        send(&app, request("a", body)).await;
        assert_eq!(inbox.status(id).await.unwrap().as_str(), status);
        assert_eq!(inbox.find(id).await.unwrap().unwrap().resolution.as_str(), resolution);
    }
}

#[tokio::test]
async fn same_bytes_with_another_content_type_are_a_retry() {
    let app = instance(store().await, post("created"));
    let types = ["application/json", "application/x-www-form-urlencoded", "text/plain"];
    for body in [r#"{"b": 1, "a": 2}"#, "b=1&a=2"] {
        for first in types {
            let key = unique_name();
            let with_type = |name| with_header(request(&key, body), "content-type", name);
            send(&app, with_type(first)).await;
            for retry in types {
                assert!(send(&app, with_type(retry)).await.is_replayed(), "{first}, {retry}");
            }
        }
    }
}

#[tokio::test]
async fn request_can_be_retried_at_once_after_a_panic() {
    static RUNS: AtomicU32 = AtomicU32::new(0);
    let handler = async || assert!(RUNS.fetch_add(1, SeqCst) > 0, "the first run panics");
    let app = instance(store().await, post(handler));
    assert!(start(&app, "a").await.unwrap_err().is_panic());
    assert_eq!(send(&app, request("a", "")).await.status, 200);
}

#[tokio::test]
async fn response_replaces_the_reservation_although_its_first_transaction_fails() {
    let (store, hook) = (store().await, Failing(Arc::default(), "commit"));
    let (failures, payments) = (Arc::clone(&hook.0), Arc::new(AtomicU32::new(0)));
    let counter = Arc::clone(&payments);
    let pay = async move || {
        failures.store(1, SeqCst);
        counter.fetch_add(1, SeqCst).to_string()
    };
    let inbox = Inbox::new(Hooked { store, hook }, "api").unwrap();
    let layer = IdempotencyLayer::single_caller(inbox.with_retry(inbox_core::RetryPolicy::never()));
    let app = Router::new().route("/orders", post(pay)).layer(layer);
    for is_replayed in [false, true] {
        let reply = send(&app, request("a", "")).await;
        assert_eq!((reply.body.as_str(), reply.is_replayed()), ("0", is_replayed));
    }
    assert_eq!(payments.load(SeqCst), 1);
}

#[tokio::test]
async fn commands_of_a_partial_commit_are_not_repeated() {
    let handler = async |mut tx: Tx<RedisInbox>, key: String| {
        tx.pipe().incr(&key, 1).rpush(&key, "not a list");
    };
    let (store, orders) = (store().await, unique_name());
    let app = instance(store.clone(), post(handler));
    let retry = async || send(&app, request("a", orders.clone())).await.status;
    assert_eq!(retry().await, 500);
    assert!(matches!(retry().await, 409 | 500));

    // Let the reservation expire.
    let (inbox, id) = (
        Inbox::new(store.clone(), "api").unwrap(),
        http_id("POST", "/orders", None, "a").unwrap(),
    );
    let reservation = String::from_utf8(inbox.find_answer(id).await.unwrap().unwrap()).unwrap();
    let mut tx = store.begin().await.unwrap();
    let expired = reservation.replace("seconds=60", "seconds=0");
    inbox.write_answer(&mut tx, id, expired.as_bytes()).await.unwrap();
    store.commit(tx).await.unwrap();
    assert_eq!((retry().await, count(&store, &orders).await), (500, 1));
}

/// The layer cannot renew a reservation while the handler's transaction is open.
#[tokio::test]
async fn reservation_outlasts_the_timeout_but_always_expires() {
    for (time_limit, lifetime) in [(10, 60), (300, 330), (u64::MAX, 3_600)] {
        let (store, (pay, payments, hold)) = (store().await, held_payment());
        let layer = layer(store.clone()).time_limit(Duration::from_secs(time_limit));
        let client = start(&Router::new().route("/orders", pay).layer(layer), "a");
        eventually("the payment", async || payments.load(SeqCst) == 1).await;
        let (inbox, id) = (
            Inbox::new(store, "api").unwrap(),
            http_id("POST", "/orders", None, "a").unwrap(),
        );
        let reservation = String::from_utf8(inbox.find_answer(id).await.unwrap().unwrap()).unwrap();
        assert!(reservation.contains(&format!("seconds={lifetime};")), "{reservation}");
        hold.close();
        assert_eq!(client.await.unwrap().body, "paid");
    }
}

#[tokio::test]
async fn redirected_request_runs_when_it_is_repeated() {
    assert_redirected_requests_run_later(store().await).await;
}
