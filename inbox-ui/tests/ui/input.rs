//! Text that is too long, invisible, or in another encoding.

use axum::http::StatusCode;
use inbox_core::{Headers, Inbox, MemoryInbox, input};

use crate::forms::press;
use crate::{billing, dead, get, park, post};

#[tokio::test]
async fn invisible_characters_are_escaped_in_every_field() {
    const TEXT: &str = "a\u{202e}\u{200b}\u{e0041}z";
    const SHOWN: &str = r"a\u202e\u200b\udb40\udc41z";
    let inbox = Inbox::new(MemoryInbox::new(), TEXT).unwrap();
    let mut message = dead(&inbox, TEXT, TEXT);
    message.ordering_key = Some(TEXT.into());
    (message.message.subject, message.message.origin) = (TEXT.into(), TEXT.into());
    message.message.headers = Headers::from_iter([(TEXT, TEXT)]);
    message.message.payload = format!("[\"{TEXT}\"]").into();
    park(&inbox, &message).await;

    let router = crate::router(inbox);
    let [text, shown] = [TEXT, SHOWN].map(|text| form_urlencoded::byte_serialize(text.as_bytes()).collect::<String>());
    for (path, expected) in [
        ("/groups".to_owned(), SHOWN),
        (
            format!("/group?name={text}&text={shown}&subject={shown}&key={text}"),
            "1 matching message",
        ),
        (format!("/group?name=unknown{text}"), SHOWN),
        (format!("/message?group={text}&id={shown}"), "Dead letter"),
        (
            format!("/discard?group={text}&message={text}"),
            r#"value="a&#8238;&#8203;&#917569;z""#,
        ),
        (format!("/repair?group={text}&id={text}"), "z&quot;]</textarea>"),
        (format!("/search?id=unknown{text}"), SHOWN),
    ] {
        let page = get(&router, &path).await;
        page.assert_shows(SHOWN);
        page.assert_shows(expected);
        assert!(
            !page.body.replace('\n', "").contains(input::is_invisible),
            "{path}: {}",
            page.body
        );
    }
}

#[tokio::test]
async fn refusals_are_short_pages() {
    let inbox = billing();
    park(&inbox, &dead(&inbox, "order-1", "no amount")).await;
    let (router, long) = (crate::router(inbox), "x".repeat(50_000));
    let mut pages = Vec::new();
    for path in [
        "/",
        "/group?name=",
        "/group?name=billing&text=",
        "/group?name=billing&key=",
        "/group?name=billing&changed=",
        "/message?group=billing&id=",
        "/payload?group=billing&id=",
        "/search?id=",
        "/discard?group=billing&all=1&subject=",
    ] {
        pages.push((path, get(&router, &format!("{path}{long}")).await));
    }
    for (path, size) in [
        ("/retry", 3 << 20),
        ("/repair?group=billing&id=order-1", 7 * input::MAX_PAYLOAD),
    ] {
        let page = post(&router, path, &"x".repeat(size)).await;
        assert_eq!(page.status, StatusCode::PAYLOAD_TOO_LARGE);
        page.assert_shows("The form is too large");
        pages.push((path, page));
    }
    for (path, page) in pages {
        assert!(page.status.is_client_error(), "{path}: {}", page.status);
        assert!(
            page.body.starts_with("<!DOCTYPE") && page.body.len() < 8_000,
            "{path}: {} bytes",
            page.body.len()
        );
    }
}

#[tokio::test]
async fn correction_in_another_encoding_is_refused() {
    let inbox = billing();
    park(&inbox, &dead(&inbox, "order-1", "no name")).await;
    let router = crate::router(inbox);
    let path = "/repair?group=billing&id=order-1";
    let form = get(&router, path).await;
    let shown = form
        .body
        .split(r#"name="shown" value=""#)
        .nth(1)
        .unwrap()
        .split('"')
        .next()
        .unwrap();
    for payload in ["base64=false&payload=%5B%22%FC%22%5D", "base64=true&payload=WyL8Il0%3D"] {
        post(&router, path, &format!("shown={shown}&{payload}"))
            .await
            .assert_shows("is not UTF-8 text: invalid utf-8 sequence");
    }
    press(&router, &form, "Retry with this payload", &[("payload", "[\"ü\"]")])
        .await
        .assert_shows("Corrected");
}

#[tokio::test]
async fn cloud_event_is_found_by_what_its_producer_knows() {
    let inbox = billing();
    let id = |source, id| inbox_core::MessageId::from_parts([source, id]).unwrap();
    crate::process(&inbox, &id("/shop", "pay-17").to_string()).await;
    for source in ["/shop", "/till"] {
        let mut message = dead(&inbox, "pay-18", &format!("refused by {source}"));
        message.message.id = id(source, "pay-18");
        park(&inbox, &message).await;
    }
    let router = crate::router(inbox);
    let found = get(&router, "/search?id=/shop+pay-17").await;
    get(&router, &format!("/{}", found.location()))
        .await
        .assert_shows("Processed");
    get(&router, "/search?id=pay-17")
        .await
        .assert_shows("its source and its id");
    let both = get(&router, "/search?id=pay-18").await;
    both.assert_shows("refused by /shop");
    both.assert_shows(&id("/till", "pay-18").to_string());
}
