//! Proxies that answer with error numbers of their own.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures_util::future::join_all;
use inbox_consumer::Consumer;
use inbox_core::{ErrorKind, Inbox, Outcome, RetryPolicy};
use inbox_mysql::MySqlInbox;
use inbox_test_support::eventually;
use tokio::io::{self, AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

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

/// Changing its mode cuts all connections.
struct Gateway {
    mode: watch::Sender<Mode>,
    refusals: Arc<AtomicUsize>,
    inbox: Inbox<MySqlInbox>,
}

impl Gateway {
    async fn before(database: &Database) -> Self {
        database.inbox().await;
        let (listener, options) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), database.options());
        let server = format!("{}:{}", options.get_host(), options.get_port());
        let options = options.host("127.0.0.1").port(listener.local_addr().unwrap().port());
        let store = MySqlInbox::new(PoolOptions::new().max_connections(2).connect_lazy_with(options));
        let gateway = Self {
            mode: watch::Sender::new(Mode::Forward),
            refusals: Arc::default(),
            inbox: Inbox::new(store, "billing").unwrap().with_retry(RetryPolicy::never()),
        };
        let (modes, refusals) = (gateway.mode.clone(), Arc::clone(&gateway.refusals));
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let (mut changes, server, refusals) = (modes.subscribe(), server.clone(), Arc::clone(&refusals));
                let mode = *changes.borrow();
                tokio::spawn(async move {
                    tokio::select! {
                        biased;
                        _ = changes.changed() => {}
                        _ = serve(client, &server, mode, &refusals) => {}
                    }
                });
            }
        });
        gateway
    }
}

async fn serve(mut client: TcpStream, server: &str, mode: Mode, refusals: &AtomicUsize) -> io::Result<()> {
    let mut server = TcpStream::connect(server).await?;
    let (sequence, number, state) = match mode {
        Mode::Forward => return forward(&mut client, &mut server, None).await.map(drop),
        Mode::RefuseConnections(number) => (0, number, ""),
        Mode::Refuse(text, number) => {
            forward(&mut client, &mut server, Some(text)).await?;
            (1, number, "#HY000")
        }
        Mode::FailCommits(number) => {
            let commit = forward(&mut client, &mut server, Some("; COMMIT")).await?;
            server.write_all(&commit).await?;
            // The server runs the whole request before it reads the next one, which ends the connection.
            server.write_all(&[1, 0, 0, 0, 1]).await?;
            io::copy(&mut server, &mut io::sink()).await?;
            (1, number, "#HY000")
        }
    };
    refusals.fetch_add(1, Ordering::SeqCst);
    let error = [&[0xff], &number.to_le_bytes()[..], state.as_bytes(), b"no backend"].concat();
    let header = [u8::try_from(error.len()).unwrap(), 0, 0, sequence];
    client.write_all(&[&header, &error[..]].concat()).await?;
    // Closing the connection with unread data would reset it.
    client.shutdown().await?;
    io::copy(&mut client, &mut io::sink()).await.map(drop)
}

/// Forwards data until a request contains `last`, and returns that request.
async fn forward(client: &mut TcpStream, server: &mut TcpStream, last: Option<&str>) -> io::Result<Vec<u8>> {
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    loop {
        let (mut request, mut answer) = (Vec::with_capacity(1 << 16), Vec::with_capacity(1 << 16));
        let read = tokio::select! {
            read = client.read_buf(&mut request) => read?,
            read = server.read_buf(&mut answer) => read?,
        };
        if read == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if last.is_some_and(|last| String::from_utf8_lossy(&request).contains(last)) {
            return Ok(request);
        }
        server.write_all(&request).await?;
        client.write_all(&answer).await?;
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
        let gateway = Gateway::before(&database).await;
        let consumer = Consumer::new(broker.clone(), gateway.inbox.clone()).attempts(1);
        let consumer = consumer.run(async |tx, message| write_effect(tx, &message.original_id).await);
        gateway.mode.send_replace(mode);
        let error = process(&gateway.inbox, "a").await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{mode:?}: {error}");
        assert!(error.to_string().contains("no backend"), "{mode:?}: {error}");
        run_during(consumer, async {
            for name in ["before the start", "while running"] {
                gateway.mode.send_replace(mode);
                gateway.refusals.store(0, Ordering::SeqCst);
                broker.publish("orders", name, "");
                eventually(name, async || gateway.refusals.load(Ordering::SeqCst) >= 5).await;
                gateway.mode.send_replace(Mode::Forward);
                eventually("it continues", async || broker.unacknowledged() == 0).await;
            }
        })
        .await;
        assert_eq!(dead_letters(&gateway.inbox).await, [""; 0]);
        assert_eq!(database.counts().await, (2, 2));
    }))
    .await;
}

#[tokio::test]
async fn outcome_is_unknown_if_a_proxy_answers_the_commit() {
    let database = Database::new(1).await;
    let gateway = Gateway::before(&database).await;
    gateway.mode.send_replace(Mode::FailCommits(2013));
    let error = process(&gateway.inbox, "a").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::OutcomeUnknown, "{error}");
    assert!(matches!(process(&gateway.inbox, "a").await, Ok(Outcome::Duplicate(_))));
    assert_eq!(database.counts().await, (1, 1));
}
