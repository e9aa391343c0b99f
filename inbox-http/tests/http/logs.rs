//! What the log says, and what clients do not learn.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use axum::Extension;
use axum::http::Method;
use axum::routing::post;
use inbox_core::{Error, Inbox, Lease};
use inbox_http::{Failure, IdempotencyLayer};
use inbox_postgres::PostgresInbox;
use inbox_test_support::{Logs, OneMessage};
use sqlx::PgPool;
use tracing::Level;

use crate::{Tx, app, inbox, request, send};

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
    let layer = IdempotencyLayer::single_caller(inbox());
    let without_layer = axum::Router::new().route("/orders", route());
    let leased = layer.clone().leased(Duration::from_secs(30));
    let without_caller = IdempotencyLayer::per_caller(inbox(), |_| None);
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
    let layer = IdempotencyLayer::single_caller(inbox).time_limit(Duration::from_millis(100));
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
    let layer = IdempotencyLayer::single_caller(inbox.clone()).leased(Duration::from_secs(30));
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
    let layer = IdempotencyLayer::single_caller(inbox()).time_limit(Duration::from_millis(200));
    assert_eq!(send(&app(layer, post(handler)), request("a", "")).await.status, 503);
    assert_contains(&log, &["POST", "/orders", "a deadlock"]);
}
