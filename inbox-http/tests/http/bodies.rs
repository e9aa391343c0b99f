//! Large bodies and streams.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use axum::Extension;
use axum::body::{Body, Bytes};
use axum::routing::post;
use futures_util::{StreamExt, stream};
use inbox_core::Lease;
use inbox_http::IdempotencyLayer;
use inbox_test_support::OneMessage;

use crate::{Tx, app, changes, counting, inbox, request, send};

const MIB: usize = 1 << 20;

/// A body whose size is unknown until it ends.
pub(crate) fn streamed(parts: Vec<&'static str>) -> Body {
    let parts = parts
        .into_iter()
        .map(|part| Ok::<_, std::convert::Infallible>(Bytes::from(part)));
    Body::from_stream(stream::iter(parts))
}

#[tokio::test]
async fn request_above_the_limit_is_refused() {
    let inbox = inbox();
    let app = counting(IdempotencyLayer::single_caller(inbox.clone()).max_request_body(3));
    assert_eq!(send(&app, request("a", streamed(vec!["12", "3"]))).await.status, 201);
    assert_eq!(send(&app, request("b", streamed(vec!["12", "34"]))).await.status, 413);
    assert_eq!(send(&app, request("b", "1234")).await.status, 413);
    assert_eq!(changes(&inbox), ["123"]);
}

#[tokio::test]
async fn request_above_the_limit_can_pass() {
    let inbox = inbox();
    let layer = IdempotencyLayer::single_caller(inbox.clone())
        .max_request_body(3)
        .pass_large_bodies();
    let app = counting(layer);
    assert_eq!(
        send(&app, request("a", streamed(vec!["12", "34", "5"]))).await.status,
        201
    );
    assert!(send(&app, request("a", "12345")).await.is_replayed());
    for other in ["0234", "12346", "123456", "123"] {
        assert_eq!(send(&app, request("a", other)).await.status, 422, "{other}");
    }
    assert_eq!(changes(&inbox), ["12345"]);
}

/// Version 0.1.10 stored the same fingerprints of the body's start, but no digest.
#[tokio::test]
async fn large_request_without_a_stored_digest_is_still_a_duplicate() {
    let inbox = inbox();
    let layer = IdempotencyLayer::single_caller(inbox.clone()).pass_large_bodies();
    assert_eq!(send(&counting(layer.clone()), request("a", "123")).await.status, 201);
    let app = counting(layer.max_request_body(3));
    assert!(send(&app, request("a", "12345")).await.is_replayed());
    assert_eq!(changes(&inbox).len(), 1);
}

#[tokio::test]
async fn response_above_the_limit_undoes_the_changes() {
    let inbox = inbox();
    let handler = async |mut tx: Tx| {
        tx.apply(|changes| changes.push("undone".into()));
        vec![b'a'; MIB]
    };
    let app = app(IdempotencyLayer::single_caller(inbox.clone()), post(handler));
    assert_eq!(send(&app, request("a", "")).await.status, 500);
    assert!(changes(&inbox).is_empty());
}

#[tokio::test]
async fn response_above_the_limit_can_pass() {
    let inbox = inbox();
    let large = async |mut tx: Tx| {
        tx.apply(|changes| changes.push("large".into()));
        vec![b'a'; MIB]
    };
    let endless = async |mut tx: Tx| {
        tx.apply(|changes| changes.push("endless".into()));
        Body::from_stream(stream::repeat_with(|| {
            Ok::<_, std::convert::Infallible>(Bytes::from("tick "))
        }))
    };
    let layer = IdempotencyLayer::single_caller(inbox.clone()).pass_large_bodies();
    let app = app(layer, post(large).patch(endless));
    assert_eq!(send(&app, request("a", "")).await.body.len(), MIB);
    let again = send(&app, request("a", "")).await;
    assert!(
        again.status == 409 && again.header("retry-after").is_none(),
        "{again:?}"
    );

    let mut endless = request("a", "");
    *endless.method_mut() = axum::http::Method::PATCH;
    let response = tower_service::Service::call(&mut app.clone(), endless).await.unwrap();
    assert_eq!(response.status(), 200);
    assert_eq!(changes(&inbox), ["large", "endless"]);
}

#[tokio::test]
async fn handler_never_gets_only_the_beginning_of_a_large_body() {
    static RUNS: AtomicU32 = AtomicU32::new(0);
    let inbox = inbox();
    let handler = {
        let inbox = inbox.clone();
        async move |Extension(lease): Extension<Lease>, body: String| {
            if RUNS.fetch_add(1, Ordering::Relaxed) == 0 {
                let key = inbox.key(lease.id);
                assert!(inbox.store().release(&key, lease.token).await.unwrap());
                std::future::pending::<()>().await; // until the layer notices that the lease is lost
            }
            body
        }
    };
    let layer = IdempotencyLayer::single_caller(inbox)
        .leased(Duration::from_millis(30))
        .wait(Duration::from_secs(30))
        .max_request_body(3)
        .pass_large_bodies();
    let app = app(layer, post(handler));
    assert_eq!(send(&app, request("a", "12345")).await.status, 409);
    assert_eq!(send(&app, request("a", "12345")).await.body, "12345");
}

#[tokio::test(start_paused = true)]
async fn small_stream_is_stored_unless_it_is_slow() {
    for (pause, status) in [(10, 200), (700, 409)] {
        let handler = async move || {
            Body::from_stream(stream::iter([b'a', b'b', b'c']).then(move |byte| async move {
                tokio::time::sleep(Duration::from_millis(pause)).await;
                Ok::<_, std::convert::Infallible>(vec![byte])
            }))
        };
        let app = app(
            IdempotencyLayer::single_caller(inbox()).pass_large_bodies(),
            post(handler),
        );
        assert_eq!(send(&app, request("a", "[1]")).await.body, "abc");
        let again = send(&app, request("a", "[ 1 ]")).await;
        assert_eq!((again.status, again.is_replayed()), (status, status == 200));
    }
}

#[tokio::test]
async fn broken_response_does_not_repeat_the_effect_of_a_lease() {
    let handler = async || Body::from_stream(stream::iter([Ok("paid"), Err("broken")]));
    let mut app = app(
        IdempotencyLayer::single_caller(inbox()).leased(Duration::from_secs(60)),
        post(handler),
    );
    let response = tower_service::Service::call(&mut app, request("a", "")).await.unwrap();
    axum::body::to_bytes(response.into_body(), MIB).await.unwrap_err();
    assert!(send(&app, request("a", "")).await.body.contains("#no-response"));
}
