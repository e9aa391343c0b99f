//! `PUT` and `DELETE` requests.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::Method;
use axum::middleware::map_request;
use axum::routing::put;
use inbox_http::IdempotencyLayer;

use crate::{Tx, app, changes, header, inbox, send, with_header};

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
async fn handler_without_a_transaction_is_left_alone() {
    let app = app(
        IdempotencyLayer::single_caller(inbox()).max_request_body(1),
        put(async |body: String| body),
    );
    for _ in 0..2 {
        let reply = send(&app, with_key("PUT")).await;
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
async fn lease_honors_the_key_of_put_and_delete() {
    let leased = || IdempotencyLayer::single_caller(inbox()).leased(Duration::from_secs(30));
    for method in ["PUT", "DELETE"] {
        for layer in [leased(), leased().key(header("idempotency-key"))] {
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
async fn lease_rejects_no_put_without_a_key() {
    let layer = IdempotencyLayer::per_caller(inbox(), |_| None);
    let layer = layer.leased(Duration::from_secs(30)).max_request_body(1);
    for layer in [layer.clone(), layer.key(header("idempotency-key"))] {
        let app = app(layer, put(async |body: String| body));
        assert_eq!(send(&app, without_key("PUT")).await.body, "body");
    }
}

#[tokio::test]
async fn lease_runs_a_large_put_with_a_key_once() {
    const SIZE: usize = 1_500_000;
    let leased = || IdempotencyLayer::single_caller(inbox()).leased(Duration::from_secs(30));
    for layer in [leased(), leased().key(header("idempotency-key"))] {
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
