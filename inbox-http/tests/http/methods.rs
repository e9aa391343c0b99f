//! `PUT` and `DELETE` requests.

use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::Method;
use axum::middleware::map_request;
use axum::routing::put;
use inbox_http::IdempotencyLayer;

use crate::{Tx, app, changes, inbox, send, with_header};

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
        let app = app(IdempotencyLayer::new(inbox.clone()), put(write).delete(write));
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
        IdempotencyLayer::new(inbox()).max_request_body(1),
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
    let layer = IdempotencyLayer::new(inbox.clone());
    for (layer, status) in [(layer.clone(), 500), (layer.method(Method::PUT), 200)] {
        let app = app(layer, put(write).layer(map_request(read)));
        assert_eq!(send(&app, with_key("PUT")).await.status, status);
    }
    assert_eq!(changes(&inbox), ["body"]);
}
