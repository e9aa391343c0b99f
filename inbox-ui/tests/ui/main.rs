//! Tests of the page for operators.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

mod access;
mod audit;
mod browser;
mod bulk;
mod changes;
mod checkpoints;
mod down;
mod filter;
mod forms;
mod history;
mod input;
mod jobs;
mod options;
mod pages;
mod pause;
mod repair;
mod scheduled;
mod timers;

use std::time::Duration;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::http::{HeaderMap, Request, StatusCode, header};
use inbox_core::{
    Inbox, InboxStore, MemoryInbox, Message, MessageId, Pending, PendingMessage, PendingState, Transactions, Upkeep,
};
use inbox_test_support::OneMessage;
use inbox_ui::Access;
use tower::ServiceExt;

struct Answer {
    status: StatusCode,
    headers: HeaderMap,
    body: String,
}

impl Answer {
    #[track_caller]
    fn assert_shows(&self, text: &str) {
        assert!(self.body.contains(text), "{text} is missing: {}", self.body);
    }

    fn location(&self) -> &str {
        assert_eq!(self.status, StatusCode::SEE_OTHER, "{}", self.body);
        self.headers[header::LOCATION].to_str().unwrap()
    }
}

/// Returns the web UI, open to every request.
fn router(inbox: Inbox<impl Upkeep + Pending>) -> Router {
    inbox_ui::router(inbox, Access::protected_by_application())
}

async fn send(router: &Router, request: Request<Body>) -> Answer {
    let response = router.clone().oneshot(request).await.unwrap();
    let (parts, body) = response.into_parts();
    let body = to_bytes(body, usize::MAX).await.unwrap();
    Answer {
        status: parts.status,
        headers: parts.headers,
        body: String::from_utf8_lossy(&body).into(),
    }
}

async fn get(router: &Router, path: &str) -> Answer {
    send(router, Request::get(path).body(Body::empty()).unwrap()).await
}

async fn post(router: &Router, path: &str, form: &str) -> Answer {
    let request = Request::post(path).header(header::CONTENT_TYPE, "application/x-www-form-urlencoded");
    send(router, request.body(form.to_owned().into()).unwrap()).await
}

fn billing() -> Inbox<MemoryInbox> {
    Inbox::new(MemoryInbox::new(), "billing").unwrap()
}

/// Creates a dead letter of the inbox's group.
fn dead(inbox: &Inbox<impl InboxStore>, id: &str, error: &str) -> PendingMessage {
    let mut message = Message::new(MessageId::new(id).unwrap(), "{}");
    id.clone_into(&mut message.original_id);
    let mut dead = PendingMessage::new(inbox.group().clone(), message, PendingState::Dead);
    error.clone_into(&mut dead.error);
    dead
}

/// Stores a pending message, as a consumer does.
async fn park(inbox: &Inbox<impl Transactions + Pending>, message: &PendingMessage) {
    let store = inbox.store();
    let mut tx = store.begin().await.unwrap();
    let claim = store
        .try_claim(&mut tx, &message.group, message.message.id.into())
        .await;
    assert!(claim.unwrap().is_new());
    assert!(store.park(&mut tx, message, Duration::ZERO).await.unwrap());
    store.commit(tx).await.unwrap();
}

/// Stores the record of a processed message.
async fn process(inbox: &Inbox<MemoryInbox>, id: &str) {
    let outcome = inbox.process(MessageId::new(id).unwrap(), async |_| Ok::<_, inbox_core::Error>(()));
    assert!(outcome.await.unwrap().may_acknowledge());
}
