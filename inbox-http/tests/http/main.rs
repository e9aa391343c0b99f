//! Tests of the layer, on axum.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

mod bodies;
mod clients;
mod constructors;
mod content;
mod deliveries;
mod hostile;
mod key_value;
mod lease;
mod logs;
mod methods;
mod overrun;
mod redirects;
mod redis;
mod released;
mod requests;
mod responses;
mod stores;
mod upgrade;
mod webhook;

use std::sync::{Arc, Mutex};

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::Request;
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use axum::routing::{MethodRouter, post};
use inbox_core::{Inbox, MemoryInbox};
use inbox_http::IdempotencyLayer;
use tower_service::Service;

/// A store in which handlers append to a list.
type Store = MemoryInbox<Vec<String>>;
type Tx = inbox_http::Tx<Store>;

fn inbox() -> Inbox<Store> {
    Inbox::new(MemoryInbox::with_state(Vec::new()), "api").unwrap()
}

fn changes(inbox: &Inbox<Store>) -> Vec<String> {
    inbox.store().state(Vec::clone)
}

/// An application with the path `/orders`.
fn app(layer: IdempotencyLayer<Store>, handler: MethodRouter) -> Router {
    Router::new().route("/orders", handler).layer(layer)
}

/// An application whose handler stores the body and returns how often it has run.
fn counting(layer: IdempotencyLayer<Store>) -> Router {
    let runs = Arc::new(Mutex::new(0));
    let handler = async move |mut tx: Tx, body: String| {
        tx.apply(|changes| changes.push(body));
        let mut runs = runs.lock().unwrap();
        *runs += 1;
        (StatusCode::CREATED, [("location", "/orders/1")], format!("run {runs}"))
    };
    app(layer, post(handler))
}

fn request(key: &str, body: impl Into<Body>) -> Request {
    let request = Request::post("/orders").header("idempotency-key", key);
    request.body(body.into()).unwrap()
}

fn with_header(mut request: Request, name: &'static str, value: &str) -> Request {
    request.headers_mut().insert(name, value.parse().unwrap());
    request
}

/// What a client receives.
#[derive(Debug, PartialEq, Eq)]
struct Reply {
    status: u16,
    headers: HeaderMap,
    body: String,
}

impl Reply {
    async fn of(response: Response) -> Self {
        let (parts, body) = response.into_parts();
        let body = axum::body::to_bytes(body, usize::MAX).await.unwrap();
        Self {
            status: parts.status.as_u16(),
            headers: parts.headers,
            body: String::from_utf8(body.into()).unwrap(),
        }
    }

    fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(|value| value.to_str().unwrap())
    }

    fn is_replayed(&self) -> bool {
        self.header("idempotent-replayed") == Some("true")
    }
}

fn header(name: &'static str) -> impl Fn(&Request<Bytes>) -> Option<String> {
    move |request| Some(request.headers().get(name)?.to_str().ok()?.to_owned())
}

async fn send(app: &Router, request: Request) -> Reply {
    Reply::of(app.clone().call(request).await.unwrap()).await
}
