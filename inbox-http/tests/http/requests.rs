//! Which requests are the same, and which are refused.

use std::time::Duration;

use axum::Router;
use axum::http::{Method, Request};
use axum::routing::post;
use inbox_http::IdempotencyLayer;
use tokio::sync::Semaphore;

use crate::{Tx, app, changes, counting, inbox, request, send};

#[tokio::test]
async fn repeated_request_gets_the_first_response() {
    let inbox = inbox();
    let app = counting(IdempotencyLayer::single_caller(inbox.clone()));
    let first = send(&app, request("a", "1")).await;
    assert_eq!((first.status, first.body.as_str()), (201, "run 1"));
    assert!(!first.is_replayed());
    for key in ["a", r#""a""#] {
        let mut again = send(&app, request(key, "1")).await;
        assert!(again.is_replayed());
        again.headers.remove("idempotent-replayed");
        assert_eq!(again, first);
    }
    assert_eq!(changes(&inbox), ["1"]);
}

#[tokio::test]
async fn request_without_a_valid_key_is_refused() {
    let app = counting(IdempotencyLayer::single_caller(inbox()));
    let missing = send(&app, Request::post("/orders").body("1".into()).unwrap()).await;
    assert_eq!(missing.status, 400);
    assert_eq!(missing.header("content-type"), Some("application/problem+json"));
    assert!(missing.body.contains("#missing-key"), "{missing:?}");
    let mut two_keys = request("a", "1");
    two_keys.headers_mut().append("idempotency-key", "b".parse().unwrap());
    for invalid in [
        two_keys,
        request("", "1"),
        request(r#"" ""#, "1"),
        request(r#""a"#, "1"),
    ] {
        let invalid = send(&app, invalid).await;
        assert_eq!(invalid.status, 400);
        assert!(invalid.body.contains("#invalid-key"), "{invalid:?}");
    }
}

#[tokio::test]
async fn key_above_the_limit_is_refused_unless_it_is_the_id_of_a_webhook() {
    let inbox = inbox();
    let app = counting(IdempotencyLayer::single_caller(inbox.clone()).optional_key());
    let longest = format!(r#""{}""#, "k".repeat(4_096));
    assert_eq!(send(&app, request(&longest, "1")).await.status, 201);
    let too_long = "k".repeat(4_097);
    let refused = send(&app, request(&too_long, "2")).await;
    assert_eq!(refused.status, 400);
    assert!(
        refused.body.contains("#invalid-key") && refused.body.contains("4096 bytes"),
        "{refused:?}"
    );

    let id = inbox_http::id_in_header("idempotency-key".parse().unwrap());
    let webhook = counting(IdempotencyLayer::webhook(inbox.clone(), id));
    assert_eq!(send(&webhook, request(&too_long, "3")).await.status, 201);
    assert_eq!(changes(&inbox), ["1", "3"]);
}

#[tokio::test]
async fn key_can_be_optional() {
    let inbox = inbox();
    let app = counting(IdempotencyLayer::single_caller(inbox.clone()).optional_key());
    for run in ["run 1", "run 2"] {
        let request = Request::post("/orders").body("1".into()).unwrap();
        assert_eq!(send(&app, request).await.body, run);
    }
    assert_eq!(changes(&inbox), ["1", "1"]);
}

#[tokio::test]
async fn key_of_another_request_is_refused() {
    let app = counting(IdempotencyLayer::single_caller(inbox()));
    assert_eq!(send(&app, request("a", "1")).await.status, 201);
    let mut other_query = request("a", "1");
    *other_query.uri_mut() = "/orders?express=true".parse().unwrap();
    for reused in [request("a", "2"), other_query] {
        assert_eq!(send(&app, reused).await.status, 422);
    }
}

#[tokio::test]
async fn each_caller_path_and_method_has_its_own_keys() {
    let caller = |request: &Request<_>| Some(request.headers().get("user")?.to_str().ok()?.to_owned());
    let layer = IdempotencyLayer::per_caller(inbox(), caller);
    // The inner routers see the same path.
    let app = Router::new()
        .nest("/v1", counting(layer.clone()))
        .nest("/v2", counting(layer.clone()))
        .merge(app(layer, post("other path").patch("other method")));
    let mut bodies = Vec::new();
    for (method, path, user) in [
        (Method::POST, "/v1/orders", "a"),
        (Method::POST, "/v1/orders", "b"),
        (Method::POST, "/v2/orders", "a"),
        (Method::POST, "/orders", "a"),
        (Method::PATCH, "/orders", "a"),
    ] {
        let request = Request::builder().method(method).uri(path).header("user", user);
        let request = request.header("idempotency-key", "a").body("1".into()).unwrap();
        let reply = send(&app, request).await;
        assert!(!reply.is_replayed());
        bodies.push(reply.body);
    }
    assert_eq!(bodies, ["run 1", "run 2", "run 1", "other path", "other method"]);
}

#[tokio::test]
async fn webhook_can_send_its_key_in_the_body() {
    let inbox = inbox();
    let id = |request: &Request<axum::body::Bytes>| {
        let event = std::str::from_utf8(request.body()).ok()?;
        Some(event.split_once(' ')?.0.to_owned())
    };
    let app = counting(IdempotencyLayer::webhook(inbox.clone(), id));
    let event = |body: &'static str| Request::post("/orders").body(body.into()).unwrap();
    assert_eq!(send(&app, event("event-1 attempt=1")).await.status, 201);
    assert!(send(&app, event("event-1 attempt=2")).await.is_replayed());
    assert_eq!(send(&app, event("no id")).await.status, 201);
    let refused = send(&app, event("ping")).await;
    assert!(
        refused.status == 400 && !refused.body.contains("Idempotency-Key"),
        "{refused:?}"
    );
    assert_eq!(changes(&inbox), ["event-1 attempt=1", "no id"]);
}

#[tokio::test]
async fn request_during_the_first_one_is_told_to_come_later_or_waits() {
    let (started, may_end) = (
        &*Box::leak(Semaphore::new(0).into()),
        &*Box::leak(Semaphore::new(0).into()),
    );
    let handler = async |_: Tx| {
        started.add_permits(1);
        may_end.acquire().await.unwrap().forget();
        "created"
    };
    let layer = IdempotencyLayer::single_caller(inbox());
    let patient = app(layer.clone().wait(Duration::from_secs(30)), post(handler));
    let app = app(layer, post(handler));
    let first = tokio::spawn({
        let app = app.clone();
        async move { send(&app, request("a", "")).await }
    });
    started.acquire().await.unwrap().forget();
    let second = send(&app, request("a", "")).await;
    assert_eq!((second.status, second.header("retry-after")), (409, Some("1")));
    let waiting = tokio::spawn(async move { send(&patient, request("a", "")).await });
    may_end.add_permits(1);
    assert_eq!(first.await.unwrap().body, "created");
    let third = waiting.await.unwrap();
    assert!(third.is_replayed() && third.body == "created", "{third:?}");
}

#[tokio::test]
async fn other_methods_pass_through() {
    let app = app(IdempotencyLayer::single_caller(inbox()), post("created").get("list"));
    let request = Request::get("/orders").body("".into()).unwrap();
    assert_eq!(send(&app, request).await.body, "list");
}
