//! `PUT` and `DELETE` requests.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::{Method, StatusCode};
use axum::middleware::map_request;
use axum::routing::put;
use futures_util::{StreamExt, stream};
use inbox_core::{Inbox, Transactions, Upkeep};
use inbox_http::IdempotencyLayer;
use inbox_test_support::eventually;
use tokio::sync::Semaphore;
use tokio::time::sleep;

use crate::{Store, Tx, app, changes, header, inbox, send, with_header};

fn without_key(method: &str) -> Request {
    Request::builder()
        .method(method)
        .uri("/orders")
        .body("body".into())
        .unwrap()
}

fn with_key(method: &str) -> Request {
    with_header(without_key(method), "idempotency-key", "a")
}

/// Returns layers with and without a lease, which find the key in the header and with a function.
fn layers(new: impl Fn() -> IdempotencyLayer<Store>) -> [IdempotencyLayer<Store>; 4] {
    let (leased, key) = (|| new().leased(Duration::from_secs(30)), || header("idempotency-key"));
    [new(), new().key(key()), leased(), leased().key(key())]
}

async fn write(mut tx: Tx, body: String) {
    tx.apply(|changes| changes.push(body));
}

#[tokio::test]
async fn put_and_delete_get_a_transaction_with_or_without_a_key() {
    for method in ["PUT", "DELETE"] {
        let inbox = inbox();
        let app = app(IdempotencyLayer::single_caller(inbox.clone()), put(write).delete(write));
        for is_replayed in [false, true] {
            assert_eq!(send(&app, without_key(method)).await.status, 200);
            let reply = send(&app, with_key(method)).await;
            assert_eq!((reply.status, reply.is_replayed()), (200, is_replayed));
        }
        assert_eq!(changes(&inbox), ["body"; 3]);
    }
}

#[tokio::test]
async fn request_without_a_key_or_a_transaction_is_left_alone() {
    let app = app(
        IdempotencyLayer::single_caller(inbox()).max_request_body(1),
        put(async |body: String| body),
    );
    for _ in 0..2 {
        let reply = send(&app, without_key("PUT")).await;
        assert!(reply.body == "body" && !reply.is_replayed(), "{reply:?}");
    }
}

#[tokio::test]
async fn method_must_be_named_if_an_inner_layer_reads_the_body() {
    let read = async |request: Request| {
        let (parts, body) = request.into_parts();
        Request::from_parts(parts, Body::from(to_bytes(body, 100).await.unwrap()))
    };
    let inbox = inbox();
    let layer = IdempotencyLayer::single_caller(inbox.clone());
    for (layer, status) in [(layer.clone(), 500), (layer.method(Method::PUT), 200)] {
        let app = app(layer, put(write).layer(map_request(read)));
        assert_eq!(send(&app, with_key("PUT")).await.status, status);
    }
    assert_eq!(changes(&inbox), ["body"]);
}

#[tokio::test]
async fn key_of_put_and_delete_is_honored_without_tx() {
    for method in ["PUT", "DELETE"] {
        for layer in layers(|| IdempotencyLayer::single_caller(inbox())) {
            let refunds = Arc::new(AtomicU32::new(0));
            let refund = async move |body: String| format!("{body} {}", refunds.fetch_add(1, Ordering::Relaxed) + 1);
            let app = app(layer, put(refund.clone()).delete(refund));
            for _ in 0..3 {
                assert_eq!(send(&app, with_key(method)).await.body, "body 1");
            }
            for expected in ["body 2", "body 3"] {
                assert_eq!(send(&app, without_key(method)).await.body, expected);
            }
        }
    }
}

#[tokio::test]
async fn no_put_without_a_key_is_rejected() {
    for layer in layers(|| IdempotencyLayer::per_caller(inbox(), |_| None).max_request_body(1)) {
        let app = app(layer, put(async |body: String| body));
        assert_eq!(send(&app, without_key("PUT")).await.body, "body");
    }
}

#[tokio::test]
async fn large_put_with_a_key_runs_once() {
    const SIZE: usize = 1_500_000;
    for layer in layers(|| IdempotencyLayer::single_caller(inbox())) {
        let upload = async |body: String| body.len().to_string();
        let app = app(layer, put(upload).post(upload));
        let large = |method| with_key(method).map(|_| Body::from("a".repeat(SIZE)));
        for is_replayed in [false, true] {
            let reply = send(&app, large("PUT")).await;
            assert_eq!((reply.is_replayed(), reply.body), (is_replayed, SIZE.to_string()));
        }
        assert_eq!(send(&app, large("POST")).await.status, 413);
    }
}

#[tokio::test]
async fn large_puts_that_start_alike_are_different_requests() {
    const MIB: usize = 1 << 20;
    let start = "a".repeat(MIB);
    let bodies = ["", "the end", "the End", "the end.", "the en"].map(|end| format!("{start}{end}"));
    let upload = |body: &str, chunk: usize| {
        let chunks: Vec<Result<_, &str>> = body.as_bytes().chunks(chunk).map(|chunk| Ok(chunk.to_vec())).collect();
        with_key("PUT").map(|_| Body::from_stream(stream::iter(chunks)))
    };
    for first in &bodies[..2] {
        for layer in layers(|| IdempotencyLayer::single_caller(inbox())) {
            let app = app(layer, put(async |body: String| body.len().to_string()));
            assert_eq!(send(&app, upload(first, 100_000)).await.status, 200);
            for body in &bodies {
                let reply = send(&app, upload(body, 7_001)).await;
                let expected = if body == first { (200, true) } else { (422, false) };
                assert_eq!((reply.status, reply.is_replayed()), expected, "{}", &body[MIB..]);
            }
        }
    }
}

#[tokio::test]
async fn large_put_is_replayed_if_its_handler_read_only_a_part() {
    let first_chunk = async |body: Body| body.into_data_stream().next().await.unwrap().unwrap();
    let app = app(
        IdempotencyLayer::single_caller(inbox()).max_request_body(3),
        put(first_chunk),
    );
    for (chunks, expected) in [
        (["123456", "78"], (200, false)),
        (["1234", "5678"], (200, true)),
        (["1234", "0678"], (422, false)),
    ] {
        let body = Body::from_stream(stream::iter(chunks.map(Ok::<_, &str>)));
        let reply = send(&app, with_key("PUT").map(|_| body)).await;
        assert_eq!((reply.status, reply.is_replayed()), expected);
    }
}

#[tokio::test]
async fn large_put_gets_a_transaction_only_if_large_bodies_pass() {
    let inbox = inbox();
    let layer = IdempotencyLayer::single_caller(inbox.clone()).max_request_body(1);
    for (layer, status) in [(layer.clone(), 413), (layer.pass_large_bodies(), 200)] {
        assert_eq!(send(&app(layer, put(write)), with_key("PUT")).await.status, status);
    }
    assert_eq!(changes(&inbox), ["body"]);
}

#[tokio::test]
async fn put_runs_again_only_after_a_retryable_error() {
    let statuses = || {
        let runs = Arc::new(AtomicU32::new(0));
        move || match runs.fetch_add(1, Ordering::Relaxed) {
            0 => StatusCode::BAD_GATEWAY,
            1 => StatusCode::NOT_FOUND,
            _ => StatusCode::OK,
        }
    };
    let (first, second) = (statuses(), statuses());
    let with_tx = async move |tx: Tx| {
        write(tx, "half an order".into()).await;
        first()
    };
    for handler in [put(with_tx), put(async move || second())] {
        let inbox = inbox();
        let app = app(IdempotencyLayer::single_caller(inbox.clone()), handler);
        for expected in [(502, false), (404, false), (404, true)] {
            let reply = send(&app, with_key("PUT")).await;
            assert_eq!((reply.status, reply.is_replayed()), expected);
        }
        assert!(changes(&inbox).is_empty());
    }
}

#[tokio::test]
async fn put_can_be_corrected_after_an_error_that_is_not_stored() {
    let check = |body: &str| match body {
        "xml" => StatusCode::UNSUPPORTED_MEDIA_TYPE,
        _ => StatusCode::OK,
    };
    let with_tx = async move |_: Tx, body: String| check(&body);
    for handler in [put(with_tx), put(async move |body: String| check(&body))] {
        let app = app(IdempotencyLayer::single_caller(inbox()), handler);
        let steps = [
            ("xml", 415, false),
            ("json", 200, false),
            ("json", 200, true),
            ("xml", 422, false),
            ("csv", 422, false),
        ];
        for (body, status, is_replayed) in steps {
            let reply = send(&app, with_key("PUT").map(|_| Body::from(body))).await;
            assert_eq!((reply.status, reply.is_replayed()), (status, is_replayed), "{body}");
        }
    }
}

#[tokio::test]
async fn interrupted_upload_can_be_retried() {
    for layer in layers(|| IdempotencyLayer::single_caller(inbox()).max_request_body(3)) {
        let app = app(layer, put(async |body: String| body));
        let broken = stream::iter([Ok("first half"), Err("connection reset")]);
        assert_eq!(
            send(&app, with_key("PUT").map(|_| Body::from_stream(broken)))
                .await
                .status,
            400
        );
        let whole = stream::iter([Ok::<_, &str>("first half"), Ok(", second half")]);
        let reply = send(&app, with_key("PUT").map(|_| Body::from_stream(whole))).await;
        assert_eq!(reply.body, "first half, second half");
    }
}

#[tokio::test]
async fn put_can_be_retried_at_once_after_a_panic() {
    let (inbox, runs) = (inbox(), Arc::new(AtomicU32::new(0)));
    let handler = async move |tx: Tx, body: String| {
        write(tx, body).await;
        assert!(runs.fetch_add(1, Ordering::Relaxed) > 0, "the first run panics");
    };
    let app = app(IdempotencyLayer::single_caller(inbox.clone()), put(handler));
    let first = app.clone();
    let panicked = tokio::spawn(async move { send(&first, with_key("PUT")).await });
    assert!(panicked.await.unwrap_err().is_panic());
    assert_eq!(send(&app, with_key("PUT")).await.status, 200);
    assert_eq!(changes(&inbox), ["body"]);
}

#[tokio::test(start_paused = true)]
async fn put_gets_its_transaction_after_slow_middleware() {
    let slow = async |request: Request| {
        static DELAY: AtomicU32 = AtomicU32::new(50);
        sleep(Duration::from_secs(DELAY.swap(0, Ordering::Relaxed).into())).await;
        request
    };
    let inbox = inbox();
    let layer = IdempotencyLayer::single_caller(inbox.clone());
    let app = app(layer, put(write).layer(map_request(slow)));
    for is_replayed in [false, true] {
        let reply = send(&app, with_key("PUT")).await;
        assert_eq!((reply.status, reply.is_replayed()), (200, is_replayed));
    }
    assert_eq!(changes(&inbox), ["body"]);
}

/// Sends a `DELETE` whose handler opens its own transaction, and a `PUT` whose handler takes `Tx`, to two instances.
pub(crate) async fn assert_put_and_delete_run_once<S: Transactions + Upkeep>(store: S) {
    let inbox = Inbox::new(store, "api").unwrap();
    inbox.setup().await.unwrap();
    let (refunds, may_end) = (Arc::new(AtomicU32::new(0)), Arc::new(Semaphore::new(0)));
    let refund = {
        let (inbox, refunds, may_end) = (inbox.clone(), Arc::clone(&refunds), Arc::clone(&may_end));
        async move || {
            let tx = inbox.store().begin().await.unwrap();
            inbox.store().commit(tx).await.unwrap();
            refunds.fetch_add(1, Ordering::Relaxed);
            drop(may_end.acquire().await);
            "refunded"
        }
    };
    let instances = [(); 2].map(|()| {
        // A handler that had to wait for the layer's transaction would outlast the test's timeout.
        let layer = IdempotencyLayer::single_caller(inbox.clone()).time_limit(Duration::from_secs(3_600));
        let handlers = put(async |_: inbox_http::Tx<S>| "replaced").delete(refund.clone());
        Router::new().route("/orders", handlers).layer(layer)
    });

    let first = instances[0].clone();
    let client = tokio::spawn(async move { send(&first, with_key("DELETE")).await });
    eventually("the refund", async || refunds.load(Ordering::Relaxed) == 1).await;
    for app in &instances {
        let retry = send(app, with_key("DELETE")).await;
        assert_eq!((retry.status, retry.header("retry-after")), (409, Some("1")));
    }
    may_end.add_permits(1);
    assert_eq!(client.await.unwrap().body, "refunded");
    for (app, is_replayed) in instances.iter().zip([false, true]) {
        assert_eq!(send(app, with_key("DELETE")).await.body, "refunded");
        let changed = with_key("DELETE").map(|_| "changed".into());
        assert_eq!(send(app, changed).await.status, 422);
        let reply = send(app, with_key("PUT")).await;
        assert_eq!((reply.body.as_str(), reply.is_replayed()), ("replaced", is_replayed));
    }
    assert_eq!(refunds.load(Ordering::Relaxed), 1);
}
