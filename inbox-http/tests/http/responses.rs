//! Which responses are stored, and when the changes are committed.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use axum::http::{HeaderMap, StatusCode};
use axum::routing::post;
use axum::{Json, Router};
use inbox_core::{
    Claim, ConsumerGroup, Delivery, Error, ErrorKind, Inbox, InboxStore, Key, Result, Transactions, async_trait,
};
use inbox_http::{Failure, IdempotencyLayer};
use inbox_sqlite::SqliteInbox;
use tokio::sync::{Semaphore, oneshot};

use crate::{Store, Tx, app, changes, counting, inbox, request, send, with_header};

/// A handler that stores its run, and returns the status in the body of the request.
async fn answer(mut tx: Tx, status: String) -> (StatusCode, String) {
    static RUNS: AtomicU32 = AtomicU32::new(0);
    tx.apply({
        let status = status.clone();
        |changes| changes.push(status)
    });
    let run = RUNS.fetch_add(1, Ordering::Relaxed);
    (status.parse().unwrap(), format!("run {run}"))
}

#[tokio::test]
async fn client_errors_are_stored_without_the_changes() {
    let inbox = inbox();
    let app = app(IdempotencyLayer::single_caller(inbox.clone()), post(answer));
    let first = send(&app, request("a", "404")).await;
    let second = send(&app, request("a", "404")).await;
    assert_eq!((first.status, second.status), (404, 404));
    assert!(second.is_replayed() && second.body == first.body);
    assert!(changes(&inbox).is_empty());
}

#[tokio::test]
async fn errors_that_ask_for_another_try_run_again() {
    let app = app(IdempotencyLayer::single_caller(inbox()), post(answer));
    for status in ["401", "403", "406", "412", "415", "408", "425", "429"] {
        for _ in 0..2 {
            let reply = send(&app, request(status, status)).await;
            assert!(reply.status.to_string() == status && !reply.is_replayed(), "{reply:?}");
        }
    }
}

#[tokio::test]
async fn request_succeeds_after_its_headers_are_corrected() {
    let handler = async |headers: HeaderMap, _: Json<u32>| match headers["authorization"].as_bytes() {
        b"expired" => Ok(StatusCode::UNAUTHORIZED),
        b"busy" => Err((StatusCode::CONFLICT, [("retry-after", "1")])),
        _ => Ok(StatusCode::CREATED),
    };
    let app = app(IdempotencyLayer::single_caller(inbox()), post(handler));
    for (format, token, status) in [
        ("text/plain", "fresh", 415),
        ("application/json", "expired", 401),
        ("application/json", "busy", 409),
        ("application/json", "fresh", 201),
    ] {
        let request = with_header(request("a", "1"), "content-type", format);
        assert_eq!(
            send(&app, with_header(request, "authorization", token)).await.status,
            status
        );
    }
}

#[tokio::test]
async fn server_errors_run_again_unless_they_are_stored() {
    let inbox = inbox();
    let layer = IdempotencyLayer::single_caller(inbox.clone());
    for (layer, is_stored) in [(layer.clone(), false), (layer.store_errors(|_| true), true)] {
        let app = app(layer, post(answer));
        let first = send(&app, request("a", "503")).await;
        let second = send(&app, request("a", "503")).await;
        assert_eq!((first.status, second.status), (503, 503));
        assert_eq!(
            (second.is_replayed(), second.body == first.body),
            (is_stored, is_stored)
        );
    }
    assert!(changes(&inbox).is_empty());
}

#[tokio::test]
async fn handler_runs_again_after_a_temporary_failure() {
    let inbox = inbox();
    let handler = async |mut tx: Tx, body: String| {
        static RUNS: AtomicU32 = AtomicU32::new(0);
        tx.apply(|changes| changes.push(body));
        match RUNS.fetch_add(1, Ordering::Relaxed) {
            0 => Err(Failure::from(Error::transient("a deadlock"))),
            run => Ok(format!("run {run}")),
        }
    };
    let app = app(IdempotencyLayer::single_caller(inbox.clone()), post(handler));
    assert_eq!(send(&app, request("a", "1")).await.body, "run 1");
    assert_eq!(changes(&inbox), ["1"]);
}

/// What thiserror's `#[error(transparent)]` generates.
#[derive(Debug)]
struct Transparent(Error);

impl std::fmt::Display for Transparent {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::fmt::Display::fmt(&self.0, f)
    }
}

impl std::error::Error for Transparent {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        std::error::Error::source(&self.0)
    }
}

#[tokio::test]
async fn temporary_failure_behind_a_transparent_wrapper_is_no_status_500() {
    let handler = async |_: Tx| {
        static RUNS: AtomicU32 = AtomicU32::new(0);
        match RUNS.fetch_add(1, Ordering::Relaxed) {
            0 => Err(Failure::from(Transparent(Error::transient("a deadlock")))),
            run => Ok(format!("run {run}")),
        }
    };
    let app = app(IdempotencyLayer::single_caller(inbox()), post(handler));
    assert_eq!(send(&app, request("a", "")).await.body, "run 1");
}

#[tokio::test]
async fn failure_hides_its_cause_from_the_client() {
    let handler = async |_: Tx| Err::<(), _>(Failure::from("the password is 1234"));
    let app = app(IdempotencyLayer::single_caller(inbox()), post(handler));
    let failed = send(&app, request("a", "")).await;
    assert_eq!(failed.status, 500);
    assert!(!failed.body.contains("1234"), "{failed:?}");
}

#[tokio::test]
async fn handler_that_keeps_the_transaction_changes_nothing() {
    let inbox = inbox();
    let (end, ended) = oneshot::channel::<()>();
    let ended = std::sync::Arc::new(std::sync::Mutex::new(Some(ended)));
    let handler = async move |mut tx: Tx| {
        tx.apply(|changes| changes.push("kept".into()));
        let ended = ended.lock().unwrap().take().unwrap();
        tokio::spawn(async move {
            let _ = ended.await;
            drop(tx);
        });
        "created"
    };
    let layer = IdempotencyLayer::single_caller(inbox.clone());
    assert_eq!(
        send(&app(layer.clone(), post(handler)), request("a", "")).await.status,
        500
    );
    end.send(()).unwrap();
    // This waits until the transaction has ended.
    assert_eq!(send(&counting(layer), request("a", "1")).await.status, 201);
    assert_eq!(changes(&inbox), ["1"]);
}

/// Each client closes its connection before it gets the response. axum then drops the future of the request.
#[tokio::test]
async fn handler_finishes_without_its_client() {
    static STARTED: Semaphore = Semaphore::const_new(0);
    static MAY_END: Semaphore = Semaphore::const_new(0);
    let handler = async |_: inbox_http::Tx<SqliteInbox>, body: String| {
        STARTED.add_permits(1);
        MAY_END.acquire().await.unwrap().forget();
        body
    };
    let inbox = Inbox::new(SqliteInbox::open(":memory:").await.unwrap(), "api").unwrap();
    inbox.setup().await.unwrap();
    let layer = IdempotencyLayer::single_caller(inbox).wait(Duration::from_secs(30));
    let app = Router::new().route("/orders", post(handler)).layer(layer);
    let start = |key| {
        let app = app.clone();
        tokio::spawn(async move { send(&app, request(key, key)).await })
    };
    let handling = start("handling");
    STARTED.acquire().await.unwrap().forget();
    // SQLite has only one writer, so this request waits for the first one.
    let waiting = start("waiting");
    for _ in 0..100 {
        tokio::task::yield_now().await;
    }
    for client in [handling, waiting] {
        client.abort();
        assert!(client.await.unwrap_err().is_cancelled());
    }
    MAY_END.add_permits(2);
    for key in ["handling", "waiting"] {
        let reply = start(key).await.unwrap();
        assert!(reply.is_replayed() && reply.body == key, "{reply:?}");
    }
}

/// A store that claims new messages when it begins a transaction, which saves a round trip. It loses its connection in
/// the first commit, after the database has committed.
struct Unlucky(Store, AtomicU32);

#[async_trait]
impl InboxStore for Unlucky {
    type Tx = <Store as InboxStore>::Tx;

    async fn try_claim(&self, tx: &mut Self::Tx, group: &ConsumerGroup, delivery: Delivery) -> Result<Claim> {
        let claim = self.0.try_claim(tx, group, delivery).await?;
        assert_ne!(claim, Claim::New, "`begin_with_claim` was not called");
        Ok(claim)
    }

    async fn write_answer(&self, tx: &mut Self::Tx, key: &Key, answer: &[u8]) -> Result<()> {
        self.0.write_answer(tx, key, answer).await
    }

    async fn find_answer(&self, key: &Key) -> Result<Option<Vec<u8>>> {
        self.0.find_answer(key).await
    }
}

#[async_trait]
impl Transactions for Unlucky {
    async fn begin(&self) -> Result<Self::Tx> {
        self.0.begin().await
    }

    async fn begin_with_claim(&self, group: &ConsumerGroup, delivery: Delivery) -> Result<(Self::Tx, bool)> {
        let mut tx = self.0.begin().await?;
        let claim = self.0.try_claim(&mut tx, group, delivery).await?;
        Ok((tx, claim == Claim::New))
    }

    async fn commit(&self, tx: Self::Tx) -> Result<()> {
        self.0.commit(tx).await?;
        match self.1.fetch_add(1, Ordering::Relaxed) {
            0 => Err(Error::new(ErrorKind::OutcomeUnknown, "the connection broke")),
            _ => Ok(()),
        }
    }

    async fn rollback(&self, tx: Self::Tx) -> Result<()> {
        self.0.rollback(tx).await
    }
}

#[tokio::test]
async fn changes_are_committed_once_although_the_connection_breaks_during_the_commit() {
    let handler = async |mut tx: inbox_http::Tx<Unlucky>, body: String| {
        tx.apply(|changes| changes.push(body));
        "created"
    };
    for key in [Some("a"), None] {
        let changes = Store::with_state(Vec::new());
        let inbox = Inbox::new(Unlucky(changes.clone(), AtomicU32::new(0)), "api").unwrap();
        let layer = IdempotencyLayer::single_caller(inbox).optional_key();
        let app = Router::new().route("/orders", post(handler)).layer(layer);
        let mut request = request("a", "1");
        if key.is_none() {
            request.headers_mut().clear();
        }
        assert_eq!(send(&app, request).await.body, "created");
        assert_eq!(changes.state(Vec::clone), ["1"], "{key:?}");
    }
}
