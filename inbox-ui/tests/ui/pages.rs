//! Tests of what the pages show.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::Router;
use axum::http::{StatusCode, header};
use inbox_core::{Error, ErrorKind, Headers, Inbox, MemoryInbox, MessageId, PendingState};
use tokio::time::Instant;

use crate::down::Down;
use crate::{billing, dead, get, park, process};

#[tokio::test]
async fn markup_is_escaped_in_every_field() {
    const MARKUP: &str = r#"<script>alert("x")</script>'&"#;
    let inbox = Inbox::new(MemoryInbox::new(), MARKUP).unwrap();
    let mut message = dead(&inbox, MARKUP, MARKUP);
    message.ordering_key = Some(MARKUP.into());
    message.message.subject = MARKUP.into();
    message.message.origin = MARKUP.into();
    message.message.headers = Headers::from_iter([(MARKUP, MARKUP)]);
    message.message.payload = MARKUP.into();
    park(&inbox, &message).await;

    let router = crate::router(inbox);
    let text = "%3Cscript%3Ealert(%22x%22)%3C/script%3E'%26";
    // An error's pattern has `*` in place of a quoted value.
    let pattern = text.replace("%22x%22", "%22*%22");
    for (page, fields) in [
        ("/groups".to_owned(), 2),
        (format!("/group?name={text}"), 7),
        (format!("/group?name={text}&error={pattern}"), 7),
        (format!("/group?name=unknown{text}"), 1),
        (format!("/message?group={text}&id={text}"), 9),
        (format!("/message?group=other&id={text}"), 1),
        (format!("/discard?group={text}&message={text}&back={text}"), 3),
        (format!("/discard?group={text}&error={pattern}&back={text}"), 3),
        (format!("/group?name={text}&text={text}&subject={text}&key={text}"), 10),
        (format!("/repair?group={text}&id={text}"), 3),
        (format!("/search?id=unknown{text}"), 1),
    ] {
        let body = get(&router, &page).await.body;
        assert!(!body.contains("<script>alert"), "{page}: {body}");
        let escaped = body
            .replace("&quot;*&quot;", "&quot;x&quot;")
            .matches("&lt;script&gt;alert(&quot;x&quot;)&lt;/script&gt;")
            .count();
        assert!(escaped >= fields, "{page} shows {escaped} fields: {body}");
    }
}

/// Otherwise, browsers and servers would reject the addresses in links and forms.
#[tokio::test]
async fn long_ids_and_errors_are_cut() {
    let inbox = billing();
    let long = "ü".repeat(100_000);
    park(&inbox, &dead(&inbox, &long, &format!("{long}\n{long}: no amount"))).await;
    let router = crate::router(inbox);
    let body = get(&router, "/group?name=billing").await.body;
    assert!(body.len() < 20_000, "{} bytes", body.len());
    let id = MessageId::new(&long).unwrap();
    for page in [
        format!("/message?group=billing&id={id}"),
        format!("/discard?group=billing&message={id}"),
        "/discard?group=billing&error=*".into(),
    ] {
        let answer = get(&router, &page).await;
        assert_eq!(answer.status, StatusCode::OK, "{page}");
        assert!(answer.body.len() < 100_000, "{page}: {} bytes", answer.body.len());
        assert!(!answer.body.contains("Nothing to discard"), "{page}");
        assert_eq!(answer.body.contains("no amount"), page.starts_with("/message"));
    }
}

#[tokio::test]
async fn first_page_shows_all_groups() {
    let inbox = billing();
    let router = crate::router(inbox.clone());
    assert!(get(&router, "/groups").await.body.contains("No messages yet"));

    let inbox = billing();
    process(&inbox, "order-1").await;
    process(&inbox.for_group("email").unwrap(), "order-1").await;
    let router = crate::router(inbox);
    let body = get(&router, "/groups").await.body;
    assert!(
        body.contains("No dead letters") && body.contains(">billing<") && body.contains(">email<"),
        "{body}"
    );

    let inbox = billing();
    for (id, error) in [("order-2", "HTTP 503 for c-22"), ("order-3", "HTTP 503 for c-23")] {
        park(&inbox, &dead(&inbox, id, error)).await;
    }
    let router = crate::router(inbox);
    let body = get(&router, "/groups").await.body;
    assert!(
        body.contains("2 dead letters") && body.contains("HTTP 503 for *"),
        "{body}"
    );
}

#[tokio::test]
async fn pages_of_messages_contain_each_message_once() {
    let inbox = billing();
    for number in 0..120 {
        let error = if number % 2 == 0 { "even" } else { "odd" };
        park(&inbox, &dead(&inbox, &format!("order-{number}"), error)).await;
    }
    let router = crate::router(inbox);
    for (start, expected, pages) in [
        ("/group?name=billing", 120, 3),
        ("/group?name=billing&error=odd", 60, 2),
    ] {
        let (mut seen, mut next, mut visited) = (BTreeSet::new(), Some(start.to_owned()), 0);
        while let Some(page) = next {
            visited += 1;
            let body = get(&router, &page).await.body;
            let ids = body
                .split(r#"<li id="message-"#)
                .skip(1)
                .map(|rest| rest[..36].to_owned());
            let before = seen.len();
            let ids: Vec<String> = ids.collect();
            seen.extend(ids.iter().cloned());
            assert_eq!(seen.len(), before + ids.len(), "a message is on two pages");
            let link = body.split(r#"rel="next" href=""#).nth(1);
            next = link.map(|rest| format!("/{}", rest.split('"').next().unwrap().replace("&amp;", "&")));
        }
        assert_eq!((seen.len(), visited), (expected, pages), "{start}");
    }
}

#[tokio::test]
async fn message_page_explains_the_state() {
    let inbox = billing();
    process(&inbox, "done").await;
    let mut message = dead(&inbox, "dead", "no amount\nin line 3");
    message.message.payload = br#"{"customer":"c-1"}"#.to_vec();
    message.message.headers = Headers::from_iter([("Binary", b"\xff".to_vec())]);
    park(&inbox, &message).await;
    message = dead(&inbox, "waiting", "");
    message.state = PendingState::Waiting;
    park(&inbox, &message).await;

    let router = crate::router(inbox);
    let page = async |id: &str| get(&router, &format!("/message?group=billing&id={id}")).await;
    let dead = page("dead").await.body;
    for text in [
        "Dead letter",
        "no amount\nin line 3",
        "{<span>&quot;customer&quot;:&quot;c-1&quot;</span>}",
        r"\xff",
    ] {
        assert!(dead.contains(text), "{text} is missing: {dead}");
    }
    assert!(page("done").await.body.contains("<h2>Processed</h2>"));
    assert!(page("waiting").await.body.contains("Waiting for a consumer"));
    let unknown = page("unknown").await;
    assert_eq!(unknown.status, StatusCode::NOT_FOUND);
    assert!(unknown.body.contains("its record is purged"), "{}", unknown.body);
    assert_eq!(page("").await.status, StatusCode::BAD_REQUEST);
}

#[tokio::test]
async fn retried_message_is_due_and_has_no_count_of_attempts() {
    let inbox = billing();
    let mut message = dead(&inbox, "order-1", "no amount");
    (message.state, message.message.attempt) = (PendingState::Waiting, 0);
    park(&inbox, &message).await;
    let router = crate::router(inbox);
    let list = get(&router, "/group?name=billing").await;
    list.assert_shows("due now");
    assert!(!list.body.contains("0 attempts"));
    let page = get(&router, "/message?group=billing&id=order-1").await;
    page.assert_shows("The count starts again");
}

#[tokio::test]
async fn retry_is_not_suggested_if_it_cannot_help() {
    let inbox = billing();
    park(
        &inbox,
        &dead(&inbox, "order-1", &format!("{:#}", Error::poison("no amount"))),
    )
    .await;
    let router = crate::router(inbox);
    for page in ["/group?name=billing", "/message?group=billing&id=order-1"] {
        let body = get(&router, page).await.body;
        assert!(body.contains("after you fix the consumer"), "{body}");
        assert!(body.contains(r#"<button class="quiet" aria-label="Retry"#), "{body}");
    }
}

#[tokio::test]
async fn wrong_addresses_lead_to_the_groups() {
    let router = crate::router(billing());
    for (page, status) in [
        ("/grup?name=billing", StatusCode::NOT_FOUND),
        ("/group", StatusCode::BAD_REQUEST),
        ("/message?id=1", StatusCode::BAD_REQUEST),
        ("/search", StatusCode::BAD_REQUEST),
    ] {
        let answer = get(&router, page).await;
        assert_eq!(answer.status, status, "{page}");
        assert!(
            answer.body.contains(r#"<a href="groups">All groups"#),
            "{}",
            answer.body
        );
    }
}

#[tokio::test]
async fn payloads_are_files_and_never_pages() {
    let inbox = billing();
    let mut message = dead(&inbox, "order-1", "");
    message.message.payload = b"<h1>\x01".to_vec();
    park(&inbox, &message).await;
    let router = crate::router(inbox);
    let file = get(&router, "/payload?group=billing&id=order-1").await;
    assert_eq!((file.status, file.body.as_str()), (StatusCode::OK, "<h1>\x01"));
    assert_eq!(file.headers[header::CONTENT_TYPE], "application/octet-stream");
    assert_eq!(file.headers[header::X_CONTENT_TYPE_OPTIONS], "nosniff");
    assert!(
        file.headers[header::CONTENT_DISPOSITION]
            .to_str()
            .unwrap()
            .starts_with("attachment")
    );
    assert_eq!(
        get(&router, "/payload?group=billing&id=order-2").await.status,
        StatusCode::NOT_FOUND
    );
}

#[tokio::test]
async fn search_accepts_every_form_of_an_id() {
    let inbox = billing();
    process(&inbox, "order-1").await;
    let webhook = inbox_core::input::http_id("POST", "/webhooks", None, "event-1").unwrap();
    process(&inbox, &webhook.to_string()).await;
    process(&inbox, "E519B160-7C2D-400E-B105-586B05B70328").await;
    process(&inbox, "order-2").await;
    process(&inbox.for_group("email").unwrap(), "order-2").await;
    let router = crate::router(inbox);

    let uuid = MessageId::new("order-1").unwrap().to_string();
    for id in [
        "order-1",
        "%20order-1%20",
        &uuid,
        "%7BE519B160-7C2D-400E-B105-586B05B70328%7D%0D",
        "e519b1607c2d400eb105586b05b70328",
        "POST+/webhooks+event-1",
        "e519b160-7c2d-400e-b105-586b05b70328",
    ] {
        let found = get(&router, &format!("/search?id={id}")).await;
        let message = get(&router, &format!("/{}", found.location())).await;
        assert!(message.body.contains("<h2>Processed</h2>"), "{id}: {}", message.body);
    }
    let both = get(&router, "/search?id=order-2").await.body;
    assert!(
        both.contains("group=billing&amp;id=order-2") && both.contains("group=email&amp;id=order-2"),
        "{both}"
    );
    let unknown = get(&router, "/search?id=order-3").await;
    assert_eq!(unknown.status, StatusCode::NOT_FOUND);
    assert!(
        unknown.body.contains("No group has a record") && unknown.body.contains(r#"value="order-3""#),
        "{}",
        unknown.body
    );
    assert_eq!(get(&router, "/search?id=%20").await.status, StatusCode::BAD_REQUEST);
}

#[tokio::test(start_paused = true)]
async fn unusable_store_is_explained() {
    for (error, has_groups, title) in [
        (Some(ErrorKind::Unavailable), false, "The database is not responding"),
        (None, false, "The database is not responding"),
        (None, true, "The database is not responding"),
        (Some(ErrorKind::Schema), false, "The inbox's tables are missing"),
        (Some(ErrorKind::Denied), false, "The database user lacks a privilege"),
    ] {
        let router = Down { error, has_groups }.router().await;
        for page in [
            "/groups",
            "/group?name=billing",
            "/message?group=billing&id=1",
            "/search?id=1",
            "/export?group=billing",
            "/subjects?group=billing",
            "/discard?group=billing&all=dead",
        ] {
            let answer = get(&router, page).await;
            assert_eq!(answer.status, StatusCode::SERVICE_UNAVAILABLE, "{page}");
            assert!(answer.body.contains(title), "{page}: {}", answer.body);
            assert_eq!(
                answer.body.contains("connection &lt;refused&gt;"),
                error.is_some(),
                "{page}"
            );
        }
    }
}

/// Counting can take minutes on huge tables.
#[tokio::test(start_paused = true)]
async fn search_does_not_count() {
    let store = Down {
        error: None,
        has_groups: true,
    };
    let router = store.router().await;
    let start = Instant::now();
    let answer = get(&router, "/search?id=1").await;
    assert_eq!(answer.status, StatusCode::SERVICE_UNAVAILABLE);
    assert!(start.elapsed() < Duration::from_secs(10));
}

#[tokio::test]
async fn links_work_below_another_path() {
    let inbox = billing();
    park(&inbox, &dead(&inbox, "order-1", "failed")).await;
    let router = Router::new().nest("/tools/inbox", crate::router(inbox));
    assert_eq!(get(&router, "/tools/inbox").await.location(), "./inbox/groups");
    for page in [
        "groups",
        "group?name=billing",
        "message?group=billing&id=order-1",
        "search?id=1",
    ] {
        let body = get(&router, &format!("/tools/inbox/{page}")).await.body;
        for attribute in ["href=\"", "src=\"", "action=\""] {
            for target in body.split(attribute).skip(1) {
                let is_relative = target.starts_with(|c: char| c.is_ascii_lowercase()) && !target.starts_with("http");
                assert!(is_relative, "{page} links to {}", target.split('"').next().unwrap());
            }
        }
    }
}

#[tokio::test]
async fn address_can_end_with_a_slash() {
    let router = Router::new().nest_service("/inbox", crate::router(billing()));
    assert_eq!(get(&router, "/inbox").await.location(), "./inbox/groups");
    assert_eq!(get(&router, "/inbox/").await.location(), "groups");
    get(&router, "/inbox/groups").await.assert_shows("No messages yet");
}

#[tokio::test]
async fn failures_are_not_shown_as_work_done() {
    let inbox = billing();
    for number in 0..10 {
        park(&inbox, &dead(&inbox, &format!("order-{number}"), "no amount")).await;
    }
    let router = crate::router(inbox);
    for path in ["/groups", "/group?name=billing"] {
        let page = get(&router, path).await;
        for text in ["0 messages done, 10 failed", "0 done", ">2 failed<"] {
            page.assert_shows(text);
        }
    }
}
