//! Handlers under a lease.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use axum::Extension;
use axum::http::{Request, StatusCode};
use axum::routing::post;
use inbox_core::Lease;
use inbox_http::IdempotencyLayer;
use tokio::sync::Semaphore;

use crate::bodies::streamed;
use crate::{app, inbox, request, send};

const LEASE: Duration = Duration::from_secs(30);

#[tokio::test]
async fn response_is_stored_unless_it_is_a_server_error() {
    static ATTEMPTS: AtomicU32 = AtomicU32::new(0);
    let pay = async |Extension(lease): Extension<Lease>, body: String| {
        ATTEMPTS.store(lease.attempt, Ordering::Relaxed);
        let status = if lease.attempt == 1 {
            StatusCode::BAD_GATEWAY
        } else {
            StatusCode::CREATED
        };
        (status, format!("{body} paid at attempt {}", lease.attempt))
    };
    let app = app(IdempotencyLayer::single_caller(inbox()).leased(LEASE), post(pay));
    assert_eq!(send(&app, request("a", "1 EUR")).await.status, 502);
    let paid = send(&app, request("a", "1 EUR")).await;
    assert_eq!((paid.status, paid.body.as_str()), (201, "1 EUR paid at attempt 2"));
    let again = send(&app, request("a", "1 EUR")).await;
    assert!(again.is_replayed() && again.body == paid.body, "{again:?}");
    assert_eq!(send(&app, request("a", "2 EUR")).await.status, 422);
    assert_eq!(ATTEMPTS.load(Ordering::Relaxed), 2);
}

#[tokio::test]
async fn work_continues_if_the_client_closes_the_connection() {
    static STARTED: Semaphore = Semaphore::const_new(0);
    static MAY_END: Semaphore = Semaphore::const_new(0);
    let pay = async || {
        STARTED.add_permits(1);
        MAY_END.acquire().await.unwrap().forget();
        "paid"
    };
    // Each layer is like a process of its own.
    let inbox = inbox();
    let layer = || IdempotencyLayer::single_caller(inbox.clone()).leased(LEASE);
    let (here, elsewhere) = (app(layer().wait(LEASE), post(pay)), app(layer(), post(pay)));
    let first = tokio::spawn({
        let here = here.clone();
        async move { send(&here, request("a", "")).await }
    });
    STARTED.acquire().await.unwrap().forget();
    first.abort();
    assert!(first.await.unwrap_err().is_cancelled());
    let running = send(&elsewhere, request("a", "")).await;
    // Until the lease ends.
    let seconds: u64 = running.header("retry-after").unwrap().parse().unwrap();
    assert!(running.status == 409 && (2..=30).contains(&seconds), "{running:?}");
    MAY_END.add_permits(1);
    let again = send(&here, request("a", "")).await;
    assert!(again.is_replayed() && again.body == "paid", "{again:?}");
}

#[tokio::test]
async fn small_response_of_unknown_length_is_stored() {
    let pay = async || streamed(vec!["pa", "id"]);
    let app = app(IdempotencyLayer::single_caller(inbox()).leased(LEASE), post(pay));
    for is_replayed in [false, true] {
        let reply = send(&app, request("a", "")).await;
        assert_eq!((reply.body.as_str(), reply.is_replayed()), ("paid", is_replayed));
    }
}

#[tokio::test]
async fn request_without_a_key_gets_a_lease_with_its_own_id() {
    let pay = async |Extension(lease): Extension<Lease>| lease.id.to_string();
    let app = app(
        IdempotencyLayer::single_caller(inbox()).leased(LEASE).optional_key(),
        post(pay),
    );
    let request = || Request::post("/orders").body("".into()).unwrap();
    let (first, second) = (send(&app, request()).await, send(&app, request()).await);
    assert_eq!((first.status, second.status), (200, 200));
    assert_ne!(first.body, second.body);
}

#[tokio::test]
async fn large_response_is_passed_on_because_its_effect_cannot_be_undone() {
    let app = app(
        IdempotencyLayer::single_caller(inbox()).leased(LEASE),
        post(vec![b'a'; 1 << 20]),
    );
    assert_eq!(send(&app, request("a", "")).await.status, 200);
    assert_eq!(send(&app, request("a", "")).await.status, 409);
}
