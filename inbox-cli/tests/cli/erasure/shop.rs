//! A running service that leaves a person's data in every place where the inbox can store it.

use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use inbox::http::IdempotencyLayer;
use inbox::http::axum::{self, Router, routing::post};
use inbox::{
    BoxError, Consumer, Error, Failed, Inbox, Message, MessageId, NewMessage, Outbox, Pending, PendingState, Route,
    Routes, Timer, Transactions, Upkeep,
};
use inbox_test_support::{Wait, eventually};
use tokio::net::TcpListener;

use crate::store::Store;

/// The marker in each of these places is `PERSON/PLACE/`.
pub(super) const PLACES: [&str; 20] = [
    "id",
    "payload",
    "binary-payload",
    "header",
    "subject",
    "ordering-key",
    "dead",
    "error",
    "history",
    "handled-failure",
    "discarded",
    "discarded-header",
    "original-payload",
    "outbox",
    "timer-name",
    "timer-payload",
    "timer-header",
    "requested-run",
    "hold",
    "response",
];

const LATER: Duration = Duration::from_hours(24);

pub(super) struct Shop<S> {
    inbox: Inbox<S>,
    api: SocketAddr,
}

async fn succeed<Tx: Send>(_: &mut Tx, _: String) -> Result<(), BoxError> {
    Ok(())
}

async fn reject<Tx: Send>(_: &mut Tx, payload: String) -> Result<(), BoxError> {
    let error = payload.strip_suffix("/dead/").map(|person| format!("{person}/error/"));
    Err(Error::poison(error.unwrap_or_else(|| "invalid".into())).into())
}

/// Only the first attempt's error names the person. The payload is that error, reversed so that no search finds it.
async fn reject_later<Tx: Send>(_: &mut Tx, payload: String, (): &(), message: &Message) -> Result<(), BoxError> {
    if message.attempt > 1 {
        return Err(Error::poison("invalid").into());
    }
    Err(payload.chars().rev().collect::<String>().into())
}

async fn give_up<Tx: Send>(_: &mut Tx, _: Failed<String>) -> Result<(), BoxError> {
    Ok(())
}

async fn hold<Tx: Send>(_: &mut Tx, person: String) -> Result<(), BoxError> {
    Err(Error::hold_back(LATER, format!("{person}/hold/")).into())
}

impl<S: Transactions + Upkeep + Pending> Shop<S> {
    /// Starts a consumer and an HTTP API. They end with the test's runtime.
    pub(super) async fn start(store: S) -> Self {
        let inbox = Inbox::new(store, "billing").unwrap();
        let limited = |subject: &str| Route::subject(subject).rate_limit(100, Duration::from_secs(1));
        let impatient = |subject: &str| Route::subject(subject).backoff(Duration::ZERO, Duration::ZERO);
        let routes = Routes::new(())
            .on("succeed", succeed::<S::Tx>)
            .on("reject", reject::<S::Tx>)
            .on(impatient("reject-later"), reject_later::<S::Tx>)
            .on(impatient("give-up"), reject_later::<S::Tx>)
            .or_else(give_up::<S::Tx>)
            .on(limited("print"), hold::<S::Tx>)
            .on(limited("mail"), hold::<S::Tx>);
        let consumer = Consumer::from_store(inbox.clone()).run_parallel(routes);
        tokio::spawn(async { consumer.await.unwrap() });

        let layer = IdempotencyLayer::per_caller(inbox.for_group("api").unwrap(), |request| {
            Some(request.headers().get("from")?.to_str().ok()?.into())
        });
        let order = post(async |person: String| format!("{person}/response/"));
        let app = Router::new().route("/orders", order).route_layer(layer);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let api = listener.local_addr().unwrap();
        tokio::spawn(axum::serve(listener, app).into_future());
        Self { inbox, api }
    }

    /// Plants one marker per message or timer, so the search must find each place. `route` gets the hold.
    pub(super) async fn plant(&self, cli: &Store, person: &str, route: &str) {
        let inbox = &self.inbox;
        let marker = |place: &str| format!("{person}/{place}/");
        let id = |name: &str| opaque_id(person, name).to_string();
        let message = |name: &str, payload: &str| NewMessage::new(id(name), payload).unwrap();
        let binary = [&[0xff], marker("binary-payload").as_bytes()].concat();
        let delayed = [
            NewMessage::new(marker("id"), "").unwrap(),
            NewMessage::new(id("binary"), binary).unwrap(),
            message("payload", &marker("payload")),
            message("header", "").header("Customer", marker("header")),
            message("subject", "").subject(marker("subject")),
            message("first", "").ordering_key(marker("ordering-key")),
            message("second", "").ordering_key(marker("ordering-key")),
            message("discarded", &marker("discarded")),
            message("discarded-header", "").header("Customer", marker("discarded-header")),
        ];
        let reversed = |place: &str| marker(place).chars().rev().collect::<String>();
        let due = [
            message("history", &reversed("history")).subject("reject-later"),
            message("handled", &reversed("handled-failure")).subject("give-up"),
            message("processed", person).subject("succeed"),
            message("dead", &marker("dead")).subject("reject"),
            message("repaired", &marker("original-payload")).subject("reject"),
            message("held", person).subject(route),
        ];
        let timer = |name: &str, payload: &str| Timer::new(name, payload).unwrap().after(LATER);
        let timers = [
            timer(&marker("timer-name"), "").id(id("timer-1")),
            timer(&id("timer-2"), &marker("timer-payload")).id(id("timer-2")),
            timer(&id("timer-3"), "")
                .id(id("timer-3"))
                .header("Customer", marker("timer-header")),
        ];

        let mut tx = inbox.store().begin().await.unwrap();
        for message in delayed.map(|message| message.delay(LATER)).into_iter().chain(due) {
            inbox.enqueue(&mut tx, message).await.unwrap();
        }
        for timer in timers {
            inbox.set_timer(&mut tx, timer).await.unwrap();
        }
        let job = timer(&id("job"), &marker("requested-run"));
        inbox.request_run(&mut tx, job).await.unwrap();
        let outgoing = message("outbox", &marker("outbox")).subject("invoices");
        Outbox::new(inbox).unwrap().send(&mut tx, outgoing).await.unwrap();
        inbox.store().commit(tx).await.unwrap();

        self.wait_for(person, "repaired", Some(PendingState::Dead)).await;
        fs::write(cli.path("payload"), "corrected").unwrap();
        let repair = format!("pending repair {} --payload payload --no-wait", id("repaired"));
        cli.shell(&repair).success();
        cli.run(["pending", "discard", &id("discarded"), &id("discarded-header")])
            .success();
        assert!(self.order(person).contains(&marker("response")));

        let is_held = async || {
            inbox
                .holds()
                .await
                .unwrap()
                .iter()
                .any(|hold| hold.reason.contains(person))
        };
        eventually("the route is held", is_held).await;
        let is_gathered = async || inbox.find_timer(&id("job")).await.unwrap().is_some();
        eventually("the requested run has its timer", is_gathered).await;
        self.wait_for(person, "held", Some(PendingState::Waiting)).await;
        self.wait_for(person, "repaired", Some(PendingState::Dead)).await;
        self.wait_for(person, "dead", Some(PendingState::Dead)).await;
        self.wait_for(person, "history", Some(PendingState::Dead)).await;
        self.wait_for(person, "handled", None).await;
        self.wait_for(person, "processed", None).await;
    }

    async fn wait_for(&self, person: &str, name: &str, state: Option<PendingState>) {
        let has_state = async || {
            let pending = self.inbox.find_pending(opaque_id(person, name)).await.unwrap();
            pending.map(|pending| pending.state) == state
        };
        Wait::seconds(60)
            .eventually(&format!("{name} is {state:?}"), has_state)
            .await;
    }

    /// Sends the person's HTTP request, and returns the response.
    pub(super) fn order(&self, person: &str) -> String {
        let mut connection = TcpStream::connect(self.api).unwrap();
        let request = format!(
            "POST /orders HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nIdempotency-Key: key-1\r\n\
             From: {person}\r\nContent-Length: {}\r\n\r\n{person}",
            person.len()
        );
        connection.write_all(request.as_bytes()).unwrap();
        let mut response = String::new();
        connection.read_to_string(&mut response).unwrap();
        response
    }

    /// Returns whether the person's processed message still has its record.
    pub(super) async fn has_processed(&self, person: &str) -> bool {
        self.inbox.find(opaque_id(person, "processed")).await.unwrap().is_some()
    }
}

/// Returns an id that does not reveal the person.
pub(super) fn opaque_id(person: &str, name: &str) -> MessageId {
    MessageId::from_parts([person, name]).unwrap()
}
