//! The read-only page, the page behind a login, and the page of one group.

use axum::extract::Request;
use axum::http::StatusCode;
use axum::middleware::{self, Next};
use inbox_core::{Inbox, MemoryInbox, PendingState};
use inbox_ui::{Access, Ui};

use crate::{billing, dead, get, park, post};

const FORMS: [&str; 4] = ["discard", "confirm-retry", "confirm-restore", "repair"];
const CHANGES: [&str; 6] = ["retry", "discard", "restore", "repair", "resume", "pause"];

/// Tries each change of the dead letter `order-1`, and each form that leads to one.
async fn assert_refuses_changes(router: &axum::Router, inbox: &Inbox<MemoryInbox>, status: StatusCode) {
    let fields = format!("group={}&id=order-1&message=order-1", inbox.group());
    let before = inbox.count_pending().await.unwrap();
    for path in FORMS {
        assert_eq!(get(router, &format!("/{path}?{fields}")).await.status, status, "{path}");
    }
    for path in CHANGES {
        let form = format!("{fields}&payload=1&base64=false&shown=0-0");
        assert_eq!(
            post(router, &format!("/{path}?{fields}"), &form).await.status,
            status,
            "{path}"
        );
    }
    assert_eq!(inbox.count_pending().await.unwrap(), before);
    assert_eq!(inbox.paused_since().await.unwrap(), None);
}

#[tokio::test]
async fn read_only_page_has_no_buttons_and_refuses_changes() {
    let inbox = billing();
    for (number, state) in [
        PendingState::Dead,
        PendingState::Dead,
        PendingState::Waiting,
        PendingState::Waiting,
    ]
    .into_iter()
    .enumerate()
    {
        let mut message = dead(&inbox, &format!("order-{number}"), "no amount");
        (message.state, message.ordering_key) = (state, Some("c".into()));
        park(&inbox, &message).await;
    }
    let router = Ui::new(inbox.clone())
        .read_only()
        .router(Access::protected_by_application());
    for path in [
        "group?name=billing",
        "group?name=billing&state=waiting",
        "message?group=billing&id=order-1",
    ] {
        let page = get(&router, &format!("/{path}")).await;
        page.assert_shows("no amount");
        for button in [">Retry", "Discard…", "checkbox", "repair", r#"method="post""#] {
            assert!(!page.body.contains(button), "{path} has {button}");
        }
    }
    assert_refuses_changes(&router, &inbox, StatusCode::FORBIDDEN).await;
}

/// Mounted as in the guide, with a layer that lets nobody in.
#[tokio::test]
async fn page_behind_a_login_neither_shows_nor_changes_anything() {
    let inbox = billing();
    park(&inbox, &dead(&inbox, "order-1", "no amount")).await;
    let login = middleware::from_fn(async |_: Request, _: Next| StatusCode::UNAUTHORIZED);
    let router = Ui::new(inbox.clone())
        .router(Access::protected_by_application())
        .layer(login);
    for path in ["/", "/group?name=billing", "/message?group=billing&id=order-1"] {
        assert_eq!(get(&router, path).await.status, StatusCode::UNAUTHORIZED, "{path}");
    }
    assert_refuses_changes(&router, &inbox, StatusCode::UNAUTHORIZED).await;
}

#[tokio::test]
async fn page_of_one_group_neither_shows_nor_changes_others() {
    let (inbox, other) = {
        let inbox = billing();
        (inbox.clone(), inbox.for_group("shipping").unwrap())
    };
    park(&inbox, &dead(&inbox, "order-2", "no amount")).await;
    park(&other, &dead(&other, "order-1", "no address")).await;
    let router = Ui::new(other.clone())
        .only_group(inbox.group().clone())
        .router(Access::protected_by_application());
    for path in ["/groups", "/search?id=order-1"] {
        let page = get(&router, path).await;
        assert!(
            page.body.contains("billing") && !page.body.contains("shipping"),
            "{}",
            page.body
        );
    }
    for path in ["group", "message", "payload", "original", "export", "subjects"] {
        let page = get(&router, &format!("/{path}?name=shipping&group=shipping&id=order-1")).await;
        assert_eq!(page.status, StatusCode::NOT_FOUND, "{path}");
    }
    assert_refuses_changes(&router, &other, StatusCode::NOT_FOUND).await;
    post(&router, "/discard", "group=billing&all=1").await;
    assert_eq!(inbox.count_pending().await.unwrap().discarded, 1);
}
