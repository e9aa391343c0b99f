//! Tests of the buttons that retry and discard messages.

use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::http::{Request, StatusCode, header};
use inbox_core::{ErrorKind, Inbox, MemoryInbox, MessageId, PendingState};
use inbox_test_support::OneMessage;

use crate::down::Down;
use crate::{billing, dead, get, park, post, send};

async fn state(inbox: &Inbox<MemoryInbox>, id: &str) -> Option<PendingState> {
    let message = inbox.find_pending(MessageId::new(id).unwrap()).await.unwrap();
    message.map(|message| message.state)
}

async fn with_dead_letters() -> (Inbox<MemoryInbox>, Router) {
    let inbox = billing();
    for (id, error) in [
        ("order-1", "HTTP 503 for c-17"),
        ("order-2", "HTTP 503 for c-18"),
        ("order-3", "no amount"),
    ] {
        park(&inbox, &dead(&inbox, id, error)).await;
    }
    (inbox.clone(), crate::router(inbox))
}

#[tokio::test]
async fn retry_of_one_message_can_be_repeated() {
    let (inbox, router) = with_dead_letters().await;
    for _ in 0..2 {
        let answer = post(
            &router,
            "/retry",
            "group=billing&message=order-1&back=group%3Fname%3Dbilling",
        )
        .await;
        let notice = "group?name=billing&did=retry&changed=1&which=order-1&job=";
        assert!(answer.location().starts_with(notice), "{}", answer.location());
        assert_eq!(state(&inbox, "order-1").await, Some(PendingState::Waiting));
        let page = get(&router, &format!("/{}", answer.location())).await.body;
        assert!(page.contains("Retried 1 message: 1 still waiting."), "{page}");
        // Another server of the same page does not remember the retry.
        let other = crate::router(inbox.clone());
        let page = get(&other, &format!("/{}", answer.location())).await.body;
        assert!(page.contains("Retried 1 message."), "{page}");
    }
    assert_eq!(state(&inbox, "order-2").await, Some(PendingState::Dead));
    let answer = post(&router, "/retry", "group=billing&message=order-4&back=").await;
    let page = get(&router, &format!("/{}", answer.location())).await.body;
    assert!(page.contains("Nothing changed"), "{page}");
}

#[tokio::test]
async fn messages_with_one_error_change_together() {
    let (inbox, router) = with_dead_letters().await;
    let question = get(&router, "/discard?group=billing&error=HTTP+503+for+*&back=")
        .await
        .body;
    assert!(question.contains("Discard 2 messages?"), "{question}");
    assert_eq!(state(&inbox, "order-1").await, Some(PendingState::Dead));

    let answer = post(&router, "/discard", "group=billing&error=HTTP+503+for+*&back=").await;
    assert_eq!(answer.location(), "group?name=billing&did=discard&changed=2");
    assert_eq!(
        (state(&inbox, "order-1").await, state(&inbox, "order-2").await),
        (Some(PendingState::Discarded), Some(PendingState::Discarded))
    );
    let page = get(&router, "/group?name=billing&state=discarded").await.body;
    assert_eq!(
        (page.matches(">Retry<").count(), page.matches("Discard…").count()),
        (2, 0),
        "{page}"
    );
    // The shared counts are up to date.
    assert!(get(&router, "/groups").await.body.contains("1 dead letter<"));

    let answer = post(&router, "/retry", "group=billing&all=dead&back=").await;
    assert!(
        answer
            .location()
            .starts_with("group?name=billing&did=retry&changed=1&job=")
    );
    assert_eq!(state(&inbox, "order-3").await, Some(PendingState::Waiting));

    // The notice shows the outcome when it is known.
    let store = inbox.store();
    let taken = store.take(inbox.group(), 1, Duration::from_secs(9)).await.unwrap();
    let key = taken[0].key();
    let failed = store.fail(&key, taken[0].message.token, "no amount again", None);
    assert!(failed.await.unwrap());
    let page = get(&router, &format!("/{}", answer.location())).await.body;
    assert!(
        page.contains("Retried 1 message: 1 failed again: no amount again."),
        "{page}"
    );
}

#[tokio::test]
async fn incomplete_requests_change_nothing() {
    let (inbox, router) = with_dead_letters().await;
    let answer = post(&router, "/discard", "group=billing&back=").await;
    assert_eq!(answer.status, StatusCode::BAD_REQUEST);
    let answer = post(&router, "/discard", "group=billing&message=&back=").await;
    assert_eq!(answer.status, StatusCode::BAD_REQUEST);
    assert_eq!(
        get(&router, "/retry?group=billing&all=dead&back=").await.status,
        StatusCode::METHOD_NOT_ALLOWED
    );
    assert_eq!(inbox.count_pending().await.unwrap().dead, 3);
}

#[tokio::test]
async fn changes_never_lead_to_another_website() {
    let (_inbox, router) = with_dead_letters().await;
    for back in [
        "https%3A%2F%2Fevil.example",
        "%2F%2Fevil.example",
        "javascript%3Aalert(1)",
    ] {
        let answer = post(&router, "/retry", &format!("group=billing&all=dead&back={back}")).await;
        assert!(
            answer.location().starts_with("group?name=billing&"),
            "{}",
            answer.location()
        );
        let question = get(&router, &format!("/discard?group=billing&all=dead&back={back}"))
            .await
            .body;
        assert!(question.contains(r#"href="group?name=billing""#), "{question}");
    }
}

#[tokio::test]
async fn other_websites_cannot_change_anything() {
    let (inbox, router) = with_dead_letters().await;
    let retry = async |headers: &[(&str, &str)]| {
        let mut request = Request::post("/retry")
            .header(header::CONTENT_TYPE, "application/x-www-form-urlencoded")
            .header(header::HOST, "tools.example:8080");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let form = Body::from("group=billing&all=dead&back=");
        send(&router, request.body(form).unwrap()).await.status
    };
    for headers in [
        [
            ("sec-fetch-site", "cross-site"),
            ("origin", "http://tools.example:8080"),
        ]
        .as_slice(),
        &[("sec-fetch-site", "same-site")],
        &[("origin", "http://evil.example")],
        &[("origin", "http://tools.example")],
        &[("origin", "null")],
    ] {
        assert_eq!(retry(headers).await, StatusCode::FORBIDDEN, "{headers:?}");
    }
    assert_eq!(inbox.count_pending().await.unwrap().dead, 3);
    for headers in [
        [("sec-fetch-site", "same-origin")].as_slice(),
        &[("origin", "https://tools.example:8080")],
        &[],
    ] {
        assert_eq!(retry(headers).await, StatusCode::SEE_OTHER, "{headers:?}");
    }
}

#[tokio::test]
async fn failed_change_is_explained() {
    let store = Down {
        error: Some(ErrorKind::Denied),
        has_groups: false,
    };
    let router = store.router().await;
    let answer = post(&router, "/retry", "group=billing&message=1&back=").await;
    assert_eq!(answer.status, StatusCode::SERVICE_UNAVAILABLE);
    assert!(answer.body.contains("lacks a privilege") && answer.body.contains("repeating a change is safe"));
}
