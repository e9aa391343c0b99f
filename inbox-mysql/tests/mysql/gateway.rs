//! Proxies that answer with error numbers of their own.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use futures_util::future::join_all;
use inbox_consumer::Consumer;
use inbox_core::{ErrorKind, Inbox, Outcome, RetryPolicy};
use inbox_mysql::MySqlInbox;
use inbox_test_servers::{Gateway, Reaction, Traffic};
use inbox_test_support::eventually;

use crate::consumer::{broker, dead_letters, run_during};
use crate::database::{Database, PoolOptions, process, write_effect};

/// What a gateway does, with which error number.
#[derive(Debug, Clone, Copy)]
enum Mode {
    Forward,
    /// Sends an error instead of the server's greeting.
    RefuseConnections(u16),
    /// Accepts the login, and answers requests that contain this text with an error.
    Refuse(&'static str, u16),
    /// Forwards a commit, and then reports that it has lost the server.
    FailCommits(u16),
}

async fn gateway_before(database: &Database) -> (Gateway, Inbox<MySqlInbox>) {
    database.inbox().await;
    let options = database.options();
    let gateway = Gateway::before(options.get_host(), options.get_port());
    let options = options.host("127.0.0.1").port(gateway.port());
    let store = MySqlInbox::new(PoolOptions::new().max_connections(2).connect_lazy_with(options));
    let inbox = Inbox::new(store, "billing").unwrap().with_retry(RetryPolicy::never());
    (gateway, inbox)
}

/// Cuts all connections, and returns a counter of the refusals from now on.
fn switch(gateway: &Gateway, mode: Mode) -> Arc<AtomicUsize> {
    let refusals = Arc::default();
    let counted = Arc::clone(&refusals);
    gateway.speak(move || protocol(mode, Arc::clone(&counted)));
    refusals
}

fn protocol(mode: Mode, refusals: Arc<AtomicUsize>) -> impl Fn(Traffic<'_>) -> Reaction {
    const QUIT: &[u8] = &[1, 0, 0, 0, 1];
    let refuse = move |sequence: u8, number: u16, state: &str| {
        refusals.fetch_add(1, Ordering::SeqCst);
        let error = [&[0xff], &number.to_le_bytes()[..], state.as_bytes(), b"no backend"].concat();
        let header = [u8::try_from(error.len()).unwrap(), 0, 0, sequence];
        Reaction::Refuse([&header, &error[..]].concat())
    };
    let commits = AtomicBool::new(false);
    move |traffic| match (mode, traffic) {
        (Mode::RefuseConnections(number), _) => refuse(0, number, ""),
        (Mode::Refuse(text, number), _) if traffic.requests(text) => refuse(1, number, "#HY000"),
        (Mode::FailCommits(number), Traffic::End) if commits.load(Ordering::SeqCst) => refuse(1, number, "#HY000"),
        (Mode::FailCommits(_), _) if commits.load(Ordering::SeqCst) => Reaction::Drop,
        (Mode::FailCommits(_), Traffic::Request(commit)) if traffic.requests("; COMMIT") => {
            commits.store(true, Ordering::SeqCst);
            // The server runs the whole request before it reads the next one, which ends the connection.
            Reaction::Replace([commit, QUIT].concat())
        }
        _ => Reaction::Forward,
    }
}

#[tokio::test]
async fn consumer_waits_while_a_proxy_has_no_server() {
    let modes = [
        Mode::RefuseConnections(2003),   // MySQL Router
        Mode::Refuse("SET", 9001),       // ProxySQL, at the first statement of a connection
        Mode::Refuse("SAVEPOINT", 9501), // RDS Proxy, at the beginning of a transaction
    ];
    join_all(modes.map(async |mode| {
        let (database, broker) = (Database::new(1).await, broker(0));
        let (gateway, inbox) = gateway_before(&database).await;
        let consumer = Consumer::new(broker.clone(), inbox.clone()).attempts(1);
        let consumer = consumer.run(async |tx, message| write_effect(tx, &message.original_id).await);
        switch(&gateway, mode);
        let error = process(&inbox, "a").await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{mode:?}: {error}");
        assert!(error.to_string().contains("no backend"), "{mode:?}: {error}");
        run_during(consumer, async {
            for name in ["before the start", "while running"] {
                let refusals = switch(&gateway, mode);
                broker.publish("orders", name, "");
                eventually(name, async || refusals.load(Ordering::SeqCst) >= 5).await;
                switch(&gateway, Mode::Forward);
                eventually("it continues", async || broker.unacknowledged() == 0).await;
            }
        })
        .await;
        assert_eq!(dead_letters(&inbox).await, [""; 0]);
        assert_eq!(database.counts().await, (2, 2));
    }))
    .await;
}

#[tokio::test]
async fn outcome_is_unknown_if_a_proxy_answers_the_commit() {
    // A proxy reports that it has lost the server, or that it cannot log in again.
    for number in [2013, 1045] {
        let database = Database::new(1).await;
        let (gateway, inbox) = gateway_before(&database).await;
        switch(&gateway, Mode::FailCommits(number));
        let error = process(&inbox, "a").await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::OutcomeUnknown, "{error}");
        assert!(matches!(process(&inbox, "a").await, Ok(Outcome::Duplicate(_))));
        assert_eq!(database.counts().await, (1, 1));
    }
}
