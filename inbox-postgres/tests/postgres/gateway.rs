//! Proxies that answer with errors of their own.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use inbox_consumer::Consumer;
use inbox_core::{ErrorKind, Inbox, Outcome, RetryPolicy};
use inbox_postgres::PostgresInbox;
use inbox_postgres::sqlx::PgPool;
use inbox_test_servers::{Gateway, PgBouncer, Reaction, Traffic};
use inbox_test_support::{OneMessage, eventually};

use crate::consumer::{broker, finished, run_during};
use crate::database::{Database, id, process};
use crate::support::driver::{Driver, for_each_driver};

const EFFECT: &str = "INSERT INTO effects VALUES ('a')";

/// What a gateway does. The texts are SQLSTATE codes.
#[derive(Debug, Clone, Copy)]
enum Mode {
    Forward,
    RefuseLogins(&'static str),
    /// Accepts the login itself, as poolers do.
    RefuseQueries(&'static str),
    /// Forwards a commit, and then reports that it has lost the server.
    FailCommits(&'static str),
}

/// Cuts all connections, and returns a counter of the new ones.
fn switch(gateway: &Gateway, mode: Mode) -> Arc<AtomicUsize> {
    let connections = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&connections);
    gateway.speak(move || {
        counted.fetch_add(1, Ordering::SeqCst);
        protocol(mode)
    });
    connections
}

/// Behaves like the proxies of cloud providers.
fn protocol(mode: Mode) -> impl Fn(Traffic<'_>) -> Reaction {
    const ASKS_FOR_TLS: &[u8] = b"\0\0\0\x08\x04\xd2\x16\x2f";
    const LOGGED_IN: &[u8] = b"R\0\0\0\x08\0\0\0\0Z\0\0\0\x05I";
    let is_logged_in = AtomicBool::new(false);
    let commits = AtomicBool::new(false);
    move |traffic| match (mode, traffic) {
        (Mode::FailCommits(code), Traffic::Answer) if commits.load(Ordering::SeqCst) => refuse(code),
        (Mode::FailCommits(_), _) => {
            commits.fetch_or(traffic.requests("RELEASE SAVEPOINT inbox;"), Ordering::SeqCst);
            Reaction::Forward
        }
        (Mode::Forward, _) | (_, Traffic::Answer | Traffic::End) => Reaction::Forward,
        (_, Traffic::Request(ASKS_FOR_TLS)) => Reaction::Reply(b"N".into()),
        (Mode::RefuseQueries(_), _) if !is_logged_in.swap(true, Ordering::SeqCst) => Reaction::Reply(LOGGED_IN.into()),
        (Mode::RefuseLogins(code) | Mode::RefuseQueries(code), _) => refuse(code),
    }
}

fn refuse(code: &str) -> Reaction {
    let fields = format!("SFATAL\0VFATAL\0C{code}\0Mcould not reach the compute node\0\0");
    let length = u32::try_from(fields.len() + 4).unwrap().to_be_bytes();
    Reaction::Refuse([b"E", &length[..], fields.as_bytes()].concat())
}

async fn scene<D: Driver>() -> (Database, Gateway, Inbox<PostgresInbox<D>>) {
    let database = Database::new(1).await;
    database.application().await;
    let options = database.options();
    let gateway = Gateway::before(options.get_host(), options.get_port());
    let role = &database.schema;
    let name = options.get_database().unwrap();
    let url = format!("postgres://{role}:{role}@127.0.0.1:{}/{name}", gateway.port());
    let pool = D::connect(&url, &[database.search_path()], 2).await.unwrap();
    (
        database,
        gateway,
        Inbox::new(PostgresInbox::new(pool), "billing").unwrap(),
    )
}

/// Asks through each way in which the store gets a connection. The first attempts may only find broken ones.
async fn assert_unavailable<D: Driver>(inbox: &Inbox<PostgresInbox<D>>, cause: &str) {
    let (inbox, mut causes) = (inbox.clone().with_retry(RetryPolicy::never()), String::new());
    for _ in 0..3 {
        for error in [
            inbox.probe().await.unwrap_err(),
            inbox
                .process(id("a"), async |tx| D::run(tx, EFFECT).await)
                .await
                .unwrap_err(),
            inbox
                .store()
                .renew(&inbox.key(id("a")), 1, Duration::ZERO)
                .await
                .unwrap_err(),
        ] {
            assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
            causes += &error.to_string();
        }
    }
    assert!(causes.contains(cause), "{causes}");
}

async fn refusal_is_an_outage_whatever_its_code<D: Driver>() {
    let (database, gateway, inbox) = scene::<D>().await;
    // From a statement on the inbox's tables, the later codes would mean that these are missing or unsuitable.
    for code in ["XX000", "P0001", "42P01", "23000"] {
        for mode in [Mode::RefuseLogins(code), Mode::RefuseQueries(code)] {
            switch(&gateway, mode);
            assert_unavailable(&inbox, "compute node").await;
        }
    }

    switch(&gateway, Mode::Forward);
    let broker = broker(1);
    let consumer = Consumer::new(broker.clone(), inbox).attempts(1);
    let outage = async {
        finished(&broker, &database).await;
        let connections = switch(&gateway, Mode::RefuseLogins("XX000"));
        broker.publish("orders", "1", "");
        eventually("the consumer keeps trying", async || {
            connections.load(Ordering::SeqCst) >= 6
        })
        .await;
        switch(&gateway, Mode::Forward);
        finished(&broker, &database).await;
    };
    run_during(consumer.run(async |tx, _| D::run(tx, EFFECT).await), outage).await;
    assert_eq!(database.counts().await, (2, 2));
}

for_each_driver!(refusal_is_an_outage_whatever_its_code);

async fn error_in_place_of_a_confirmation_is_no_rejection<D: Driver>() {
    let (database, gateway, inbox) = scene::<D>().await;
    switch(&gateway, Mode::FailCommits("XX000"));
    eventually("the pool has reconnected", async || inbox.probe().await.is_ok()).await;
    let once = inbox.clone().with_retry(RetryPolicy::never());
    let error = once
        .process(id("a"), async |tx| D::run(tx, EFFECT).await)
        .await
        .unwrap_err();
    assert_eq!(database.counts().await, (1, 1));
    assert_eq!(error.kind(), ErrorKind::OutcomeUnknown, "{error}");
    let again = inbox.process(id("a"), async |tx| D::run(tx, EFFECT).await).await;
    assert!(matches!(again.unwrap(), Outcome::Duplicate(_)));
}

for_each_driver!(error_in_place_of_a_confirmation_is_no_rejection);

/// The server can notice a cancellation or `transaction_timeout` just after it has committed.
#[tokio::test]
async fn interruption_in_place_of_a_confirmation_is_no_rejection() {
    for code in ["57014", "25P04", "57P05", "40003"] {
        let (database, gateway, inbox) = scene::<PgPool>().await;
        switch(&gateway, Mode::FailCommits(code));
        eventually("the pool has reconnected", async || inbox.probe().await.is_ok()).await;
        let error = process(&inbox.with_retry(RetryPolicy::never()), "a").await.unwrap_err();
        assert_eq!(database.counts().await, (1, 1));
        assert_eq!(error.kind(), ErrorKind::OutcomeUnknown, "{code}: {error}");
    }
}

async fn refusal_by_pgbouncer_is_an_outage<D: Driver>() {
    let database = Database::new(1).await;
    database.application().await;
    let (server, first) = (database.options(), format!("SET {}", database.search_path()));
    let pooler = PgBouncer::as_role(&database.schema, server.get_host(), server.get_port(), 1, Some(&first));
    let store = PostgresInbox::builder(D::connect(&pooler.url(), &[], 1).await.unwrap());
    let inbox = Inbox::new(store.prepared_statements(false).build().unwrap(), "billing").unwrap();
    inbox.probe().await.unwrap();
    for command in ["DISABLE postgres", "KILL postgres", "RESUME postgres"] {
        pooler.command(command);
    }
    assert_unavailable(&inbox, "postgres").await;
    pooler.command("ENABLE postgres");
    eventually("the store is back", async || inbox.probe().await.is_ok()).await;
}

for_each_driver!(refusal_by_pgbouncer_is_an_outage);
