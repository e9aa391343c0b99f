//! What the log says, and what clients do not learn.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use axum::Extension;
use axum::http::{HeaderName, Method, Request};
use axum::routing::post;
use inbox_core::{Error, Inbox, Lease, Pending};
use inbox_http::{Failure, IdempotencyLayer};
use inbox_postgres::PostgresInbox;
use inbox_test_support::Logs;
use sqlx::PgPool;
use tracing::Level;

use crate::{Tx, app, inbox, request, send, with_header};

const LEVELS: &[(&str, Level)] = &[("", Level::INFO)];

#[track_caller]
fn assert_contains(logs: &Logs, searches: &[&str]) {
    let missing = searches.iter().find(|search| logs.count_lines(&[**search]) == 0);
    let log = logs.take_text();
    assert!(missing.is_none(), "{missing:?} is not in {log}");
    assert!(!log.contains("acknowledge"), "{log}");
}

#[tokio::test]
async fn wrong_setup_is_explained_in_the_log_but_not_to_clients() {
    let (log, _collecting) = Logs::collect(LEVELS);
    let with_tx = async |_: Tx| "unreachable";
    let route = || post(with_tx).get(with_tx);
    let layer = IdempotencyLayer::new(inbox());
    let without_layer = axum::Router::new().route("/orders", route());
    let leased = layer.clone().leased(Duration::from_secs(30));
    let without_caller = layer.clone().caller(|_| None);
    let no_transaction = "code=http_transaction_missing";
    for (app, method, status, code, advice) in [
        (
            without_layer,
            Method::POST,
            500,
            no_transaction,
            "add an IdempotencyLayer",
        ),
        (
            app(layer.clone(), route()),
            Method::GET,
            500,
            no_transaction,
            "only for POST and PATCH",
        ),
        (
            app(leased, route()),
            Method::POST,
            500,
            no_transaction,
            "not under a lease",
        ),
        (
            app(layer.clone(), route()).layer(layer),
            Method::POST,
            500,
            "code=http_duplicate_layer",
            "remove one",
        ),
        (
            app(without_caller, route()),
            Method::POST,
            401,
            "code=http_caller_unknown",
            "must run first",
        ),
    ] {
        let mut request = request("a", "");
        *request.method_mut() = method.clone();
        let reply = send(&app, request).await;
        assert_eq!(reply.status, status, "{reply:?}");
        assert!(!reply.body.contains("Layer") && !reply.body.contains("Tx"), "{reply:?}");
        assert_contains(&log, &["ERROR", method.as_str(), "/orders", code, advice]);
    }
}

#[tokio::test]
async fn request_fails_soon_if_the_database_is_down() {
    let (log, _collecting) = Logs::collect(LEVELS);
    // Nothing listens on this port.
    let pool = PgPool::connect_lazy("postgres://nobody@127.0.0.1:1/nothing").unwrap();
    let inbox = Inbox::new(PostgresInbox::new(pool), "api").unwrap();
    let layer = IdempotencyLayer::new(inbox).time_limit(Duration::from_millis(100));
    let app = axum::Router::new().route("/orders", post("unreachable")).layer(layer);
    let reply = send(&app, request("a", "")).await;
    assert_eq!((reply.status, reply.header("retry-after")), (503, Some("1")));
    assert_contains(
        &log,
        &[
            "POST",
            "/orders",
            "the store did not answer within the time limit of 100ms",
        ],
    );
}

#[tokio::test]
async fn lost_lease_is_logged() {
    let (log, _collecting) = Logs::collect(LEVELS);
    let inbox = inbox();
    let layer = IdempotencyLayer::new(inbox.clone()).leased(Duration::from_secs(30));
    let pay = async move |Extension(lease): Extension<Lease>| {
        let key = inbox.key(lease.id);
        assert!(inbox.store().release(&key, lease.token).await.unwrap());
        "paid"
    };
    assert_eq!(send(&app(layer, post(pay)), request("a", "")).await.body, "paid");
    assert_contains(&log, &["ERROR", "POST", "/orders", "code=http_lease_lost"]);
}

#[tokio::test]
async fn time_limit_is_logged_with_the_previous_error() {
    let (log, _collecting) = Logs::collect(LEVELS);
    let handler = async |_: Tx| {
        static RUNS: AtomicU32 = AtomicU32::new(0);
        if RUNS.fetch_add(1, Ordering::Relaxed) > 0 {
            std::future::pending::<()>().await;
        }
        Err::<(), _>(Failure::from(Error::transient("a deadlock")))
    };
    let layer = IdempotencyLayer::new(inbox()).time_limit(Duration::from_millis(200));
    assert_eq!(send(&app(layer, post(handler)), request("a", "")).await.status, 503);
    assert_contains(&log, &["POST", "/orders", "a deadlock"]);
}

#[tokio::test]
async fn changed_event_is_logged() {
    let (log, _collecting) = Logs::collect(LEVELS);
    let app = app(
        IdempotencyLayer::new(inbox()).key(|_| Some("event-1".into())),
        post("received"),
    );
    let event = |body: &'static str| Request::post("/orders").body(body.into()).unwrap();
    send(&app, event("attempt 1")).await;
    assert!(send(&app, event("attempt 2")).await.is_replayed());
    assert_contains(&log, &["WARN", "/orders", "code=http_key_reused", "compare_bodies"]);
}

const NO_CALLER: &str = "code=http_keys_shared";

#[tokio::test]
async fn credentials_without_a_caller_warn_once() {
    let (log, _collecting) = Logs::collect(LEVELS);
    let layer = || IdempotencyLayer::new(inbox());
    for (layer, header) in [
        (layer(), "authorization"),
        (layer(), "cookie"),
        (layer().key_header(HeaderName::from_static("x-request-id")), "cookie"),
        (layer().key(|_| Some("a".into())), "authorization"),
    ] {
        let routes = [app(layer.clone(), post("created")), app(layer, post("created"))];
        let request = || with_header(request("a", ""), "x-request-id", "a");
        send(&routes[0], request()).await;
        assert_eq!(log.count(NO_CALLER), 0);
        for app in &routes {
            assert!(send(app, with_header(request(), header, "secret")).await.is_replayed());
        }
        assert_eq!(log.count(NO_CALLER), 1, "{header}");
        let text = log.take_text();
        assert!(text.contains("/orders") && !text.contains("secret"), "{text}");
    }
}

#[tokio::test]
async fn webhooks_and_layers_with_a_caller_do_not_warn_about_credentials() {
    let (log, _collecting) = Logs::collect(LEVELS);
    let layer = || IdempotencyLayer::new(inbox());
    for (layer, key_header) in [
        (layer().caller(|_| Some("ann".into())), "idempotency-key"),
        (layer().key(|_| Some("event-1".into())), "x-signature"),
        (
            layer().key_header(HeaderName::from_static("x-github-delivery")),
            "x-github-delivery",
        ),
    ] {
        let request = Request::post("/orders")
            .header(key_header, "a")
            .header("authorization", "secret");
        let reply = send(&app(layer, post("received")), request.body("".into()).unwrap()).await;
        assert_eq!((reply.status, log.count(NO_CALLER)), (200, 0), "{key_header}");
    }
}
