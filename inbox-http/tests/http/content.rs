//! Which differences between two requests with one key count.

use std::time::Duration;

use axum::http::{HeaderName, Request};
use axum::routing::post;
use inbox_http::IdempotencyLayer;

use crate::{app, changes, counting, header, inbox, request, send, with_header};

const JSON: &str = "application/json";
const FORM: &str = "application/x-www-form-urlencoded";

/// Sends two bodies with their types and one key. Checks that the second one is replayed or refused, as expected.
async fn assert_same(bodies: [(&str, &str); 2], is_same: bool) {
    for layer in [
        IdempotencyLayer::single_caller(inbox()),
        IdempotencyLayer::single_caller(inbox()).leased(Duration::from_secs(60)),
    ] {
        let app = app(layer, post("created"));
        let [first, second] =
            bodies.map(|(format, body)| with_header(request("a", body.to_owned()), "content-type", format));
        assert_eq!(send(&app, first).await.status, 200);
        let reply = send(&app, second).await;
        assert_eq!(
            (reply.is_replayed(), reply.status == 422),
            (is_same, !is_same),
            "{bodies:?}"
        );
    }
}

#[tokio::test]
async fn another_spelling_is_replayed() {
    for (format, first, second) in [
        (JSON, r#"{"a":1,"b":2}"#, r#"{"b":2, "a":1}"#),
        (
            JSON,
            r#"[{"a":{"x":[],"y":null}}]"#,
            " [ {\"a\": {\"y\": null ,\n\"x\": [ ]}} ]\n",
        ),
        (JSON, r#"{"ü":"😀/\n"}"#, r#"{"\u00fc":"\ud83d\ude00\/\u000a"}"#),
        ("Application/Merge-Patch+JSON; charset=utf-8", "[1e999]", "[ 1e999 ]"),
        (FORM, r#"{"a":1,"b":2}"#, r#"{"b":2, "a":1}"#),
        (FORM, "a=1&b=2,", "b=2,&a=1"),
        (FORM, "a=1&b=2&a=3", "b=2&a=1&a=3"),
    ] {
        assert_same([(format, first), (format, second)], true).await;
    }
}

#[tokio::test]
async fn other_content_is_refused() {
    for (format, first, second) in [
        (JSON, "[98765432109876543210]", "[98765432109876543211]"),
        (JSON, "0.10000000000000000001", "0.10000000000000000002"),
        (JSON, "[1,2]", "[2,1]"),
        (JSON, "[1,23]", "[12,3]"),
        (JSON, "[[1],2]", "[[1,2]]"),
        (JSON, "1", r#""1""#),
        (JSON, "1", "1,"),
        (JSON, r#""a b""#, r#""ab""#),
        (JSON, r#"["a\",\"b"]"#, r#"["a","b"]"#),
        (JSON, r#""\ud800""#, r#""\ud801""#),
        (JSON, r#"{"a":1,"a":2}"#, r#"{"a":2}"#),
        (JSON, r#"{"a":1,"a":2}"#, r#"{"a":2,"a":1}"#),
        (JSON, "{} 1", "{} 2"),
        (FORM, "10", "10,"),
        (FORM, r#"["a=1"]"#, r#"["a=1",],"#),
        (FORM, "a=1&a=2", "a=2&a=1"),
        (FORM, "a[][x]=1&a[][y]=2&a[][x]=3", "a[][x]=1&a[][x]=3&a[][y]=2"),
        ("application/octet-stream", "[1]", "[ 1]"),
    ] {
        assert_same([(format, first), (format, second)], false).await;
    }
}

#[tokio::test]
async fn deeper_json_is_compared_byte_for_byte() {
    for (depth, is_same) in [(32, true), (33, false), (10_000, false)] {
        let [first, second] = ["1", " 1"].map(|value| "[".repeat(depth) + value + &"]".repeat(depth));
        assert_same([(JSON, &first), (JSON, &first)], true).await;
        assert_same([(JSON, &first), (JSON, &second)], is_same).await;
    }
}

#[tokio::test]
async fn longer_form_is_compared_byte_for_byte() {
    for (fields, is_same) in [(1_000, true), (1_001, false)] {
        let [first, second] = ["a=1&b=2", "b=2&a=1"].map(|start| start.to_owned() + &"&c=3".repeat(fields - 2));
        assert_same([(FORM, &first), (FORM, &second)], is_same).await;
    }
}

#[tokio::test]
async fn only_the_boundary_of_an_upload_may_change() {
    let upload = |boundary: &str, part: &str| format!("--{boundary}\r\n{part}\r\n--{boundary}--\r\n");
    let part = "Content-Disposition: form-data; name=f; filename=a\r\n\r\n[1] --one\n";
    let first = ("multipart/form-data; boundary=one", &*upload("one", part));
    let format = r#"multipart/form-data; charset=utf-8; Boundary="Other one""#;
    assert_same([first, (format, &upload("Other one", part))], true).await;
    for position in 0..part.len() {
        let mut changed = part.to_owned();
        changed.replace_range(position..=position, "\t");
        assert_same([first, (format, &upload("Other one", &changed))], false).await;
    }
}

#[tokio::test]
async fn first_part_of_an_upload_counts_whatever_precedes_it() {
    let format = "multipart/form-data; boundary=b";
    for start in ["\n", " ", "\u{feff}", "a note\r\n"] {
        let [first, second] = [10, 90].map(|cents| format!("{start}--b\r\n\r\n{cents}\r\n--b--\r\n"));
        assert_same([(format, &first), (format, &first)], true).await;
        assert_same([(format, &first), (format, &second)], false).await;
    }
}

#[tokio::test]
async fn event_with_another_query_is_refused() {
    let app = counting(IdempotencyLayer::webhook(inbox(), header("event")));
    for (query, expected) in [
        ("shop=a&v=1", (201, false)),
        ("shop=b&v=1", (422, false)),
        ("v=1&shop=a", (201, true)),
    ] {
        let event = Request::post(format!("/orders?{query}")).header("event", "1");
        let reply = send(&app, event.body("paid".into()).unwrap()).await;
        assert_eq!((reply.status, reply.is_replayed()), expected, "{query}");
    }
}

#[tokio::test]
async fn key_in_another_header_keeps_the_comparison() {
    let inbox = inbox();
    let layer = || IdempotencyLayer::single_caller(inbox.clone());
    for (name, layer) in [
        (
            "x-request-id",
            layer().key_header(HeaderName::from_static("x-request-id")),
        ),
        ("x-idempotency-key", layer().key(header("x-idempotency-key"))),
        ("x-order", layer().key(header("x-order"))),
        (
            "event",
            IdempotencyLayer::webhook(inbox.clone(), header("event")).compare_bodies(),
        ),
    ] {
        let app = counting(layer);
        for (body, status) in [("pay 10", 201), ("pay 9000", 422), ("pay 10", 201)] {
            let request = Request::post("/orders").header(name, name).body(body.into());
            assert_eq!(send(&app, request.unwrap()).await.status, status, "{name}");
        }
    }
    assert_eq!(changes(&inbox), ["pay 10"; 4]);
}

#[tokio::test]
async fn key_that_is_derived_from_an_idempotency_header_keeps_the_comparison() {
    let key = header("idempotency-key");
    let app =
        counting(IdempotencyLayer::single_caller(inbox()).key(move |request| Some(format!("shop/{}", key(request)?))));
    for (body, status) in [("pay 10", 201), ("pay 9000", 422), ("pay 10", 201)] {
        assert_eq!(send(&app, request("a", body)).await.status, status, "{body}");
    }
}

#[tokio::test]
async fn signature_in_the_query_can_be_ignored() {
    let inbox = inbox();
    let layer = IdempotencyLayer::webhook(inbox.clone(), header("event"));
    let app = counting(layer.ignore_query().compare_bodies());
    for (signature, body, status) in [("a", "paid", 201), ("b", "paid", 201), ("c", "refunded", 422)] {
        let event = Request::post(format!("/orders?signature={signature}")).header("event", "1");
        assert_eq!(send(&app, event.body(body.into()).unwrap()).await.status, status);
    }
    assert_eq!(changes(&inbox), ["paid"]);
}

#[tokio::test]
async fn boundary_counts_if_an_upload_is_too_large_to_compare() {
    let inbox = inbox();
    let app = counting(
        IdempotencyLayer::single_caller(inbox.clone())
            .max_request_body(16)
            .pass_large_bodies(),
    );
    for (boundary, last_row, status) in [("one", 1, 201), ("two", 2, 422), ("one", 1, 201)] {
        let body = format!("--{boundary}\r\n\r\nthe same first rows\n{last_row}\r\n--{boundary}--\r\n");
        let format = format!("multipart/form-data; boundary={boundary}");
        let upload = with_header(request("a", body), "content-type", &format);
        assert_eq!(send(&app, upload).await.status, status);
    }
    assert_eq!(changes(&inbox).len(), 1);
}
