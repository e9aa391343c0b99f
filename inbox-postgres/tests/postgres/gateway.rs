//! Proxies that answer with errors of their own.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use inbox_consumer::Consumer;
use inbox_core::{ErrorKind, Inbox, Outcome, Pending, RetryPolicy};
use inbox_postgres::PostgresInbox;
use inbox_test_servers::PgBouncer;
use inbox_test_support::eventually;
use tokio::io::{self, AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use crate::consumer::{broker, finished, run_during};
use crate::database::{Database, id};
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

/// A proxy like those of cloud providers. Changing its mode cuts all connections.
struct Gateway {
    url: String,
    mode: watch::Sender<Mode>,
    connections: Arc<AtomicUsize>,
}

impl Gateway {
    async fn before(database: &Database) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (options, role) = (database.options(), &database.schema);
        let (address, name) = (listener.local_addr().unwrap(), options.get_database().unwrap());
        let gateway = Self {
            url: format!("postgres://{role}:{role}@{address}/{name}"),
            mode: watch::Sender::new(Mode::Forward),
            connections: Arc::default(),
        };
        let server = format!("{}:{}", options.get_host(), options.get_port());
        let (modes, connections) = (gateway.mode.clone(), Arc::clone(&gateway.connections));
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                connections.fetch_add(1, Ordering::SeqCst);
                let (mut changes, server) = (modes.subscribe(), server.clone());
                let mode = *changes.borrow();
                tokio::spawn(async move {
                    tokio::select! {
                        biased;
                        _ = changes.changed() => {}
                        _ = serve(client, &server, mode) => {}
                    }
                });
            }
        });
        gateway
    }
}

async fn serve(mut client: TcpStream, server: &str, mode: Mode) -> io::Result<()> {
    const LOGGED_IN: &[u8] = b"R\0\0\0\x08\0\0\0\0Z\0\0\0\x05I";
    client.set_nodelay(true)?;
    let code = match mode {
        Mode::Forward => return forward(&mut client, server, None).await,
        Mode::FailCommits(code) => {
            forward(&mut client, server, Some(b"RELEASE SAVEPOINT inbox;")).await?;
            code
        }
        Mode::RefuseLogins(code) => {
            read_login(&mut client).await?;
            code
        }
        Mode::RefuseQueries(code) => {
            read_login(&mut client).await?;
            client.write_all(LOGGED_IN).await?;
            client.read_u8().await?;
            code
        }
    };
    let fields = format!("SFATAL\0VFATAL\0C{code}\0Mcould not reach the compute node\0\0");
    let length = u32::try_from(fields.len() + 4).unwrap().to_be_bytes();
    client
        .write_all(&[b"E", &length[..], fields.as_bytes()].concat())
        .await?;
    // Closing the connection with unread data would reset it.
    client.shutdown().await?;
    io::copy(&mut client, &mut io::sink()).await.map(drop)
}

/// Declines TLS, and reads the first message.
async fn read_login(client: &mut TcpStream) -> io::Result<()> {
    loop {
        let mut message = vec![0; client.read_u32().await? as usize - 4];
        if client.read_exact(&mut message).await? > 4 {
            return Ok(());
        }
        client.write_all(b"N").await?;
    }
}

/// Forwards data, until the server answers a request that contains `last`.
async fn forward(client: &mut TcpStream, server: &str, last: Option<&[u8]>) -> io::Result<()> {
    let mut server = TcpStream::connect(server).await?;
    server.set_nodelay(true)?;
    let (mut request, mut answer, mut is_last) = (Vec::new(), Vec::new(), false);
    loop {
        let read = tokio::select! {
            read = client.read_buf(&mut request) => read?,
            read = server.read_buf(&mut answer) => read?,
        };
        if read == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if is_last && !answer.is_empty() {
            return Ok(());
        }
        is_last |= last.is_some_and(|last| request.windows(last.len()).any(|part| part == last));
        server.write_all(&request).await?;
        client.write_all(&answer).await?;
        request.clear();
        answer.clear();
    }
}

async fn scene<D: Driver>() -> (Database, Gateway, Inbox<PostgresInbox<D>>) {
    let database = Database::new(1).await;
    database.application().await;
    let gateway = Gateway::before(&database).await;
    let pool = D::connect(&gateway.url, &[database.search_path()], 2).await.unwrap();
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
            gateway.mode.send_replace(mode);
            assert_unavailable(&inbox, "compute node").await;
        }
    }

    gateway.mode.send_replace(Mode::Forward);
    let broker = broker(1);
    let consumer = Consumer::new(broker.clone(), inbox).attempts(1);
    let outage = async {
        finished(&broker, &database).await;
        gateway.mode.send_replace(Mode::RefuseLogins("XX000"));
        gateway.connections.store(0, Ordering::SeqCst);
        broker.publish("orders", "1", "");
        eventually("the consumer keeps trying", async || {
            gateway.connections.load(Ordering::SeqCst) >= 6
        })
        .await;
        gateway.mode.send_replace(Mode::Forward);
        finished(&broker, &database).await;
    };
    run_during(consumer.run(async |tx, _| D::run(tx, EFFECT).await), outage).await;
    assert_eq!(database.counts().await, (2, 2));
}

for_each_driver!(refusal_is_an_outage_whatever_its_code);

async fn error_in_place_of_a_confirmation_is_no_rejection<D: Driver>() {
    let (database, gateway, inbox) = scene::<D>().await;
    gateway.mode.send_replace(Mode::FailCommits("XX000"));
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
