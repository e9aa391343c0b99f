//! Clients that send too much, too little, or hang up. They use real connections.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::routing::post;
use inbox_core::{BoxError, Inbox, MessageId};
use inbox_http::{Failure, IdempotencyLayer, Tx};
use inbox_sqlite::SqliteInbox;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;

/// A server that stores its requests in SQLite, which has only one writer. So an open transaction would block all
/// later requests.
struct Server {
    address: std::net::SocketAddr,
    inbox: Inbox<SqliteInbox>,
    /// The requests whose handler has started.
    started: Arc<Semaphore>,
    /// How many requests with the body `wait` may end.
    may_end: Arc<Semaphore>,
    _folder: tempfile::TempDir,
}

impl Server {
    async fn start() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let store = SqliteInbox::open(folder.path().join("test.db")).await.unwrap();
        let inbox = Inbox::new(store, "api").unwrap();
        inbox.setup().await.unwrap();
        let create = "CREATE TABLE orders (body TEXT)";
        let created = inbox.process(MessageId::new("setup").unwrap(), async |tx| tx.execute_batch(create));
        assert!(created.await.unwrap().may_acknowledge());
        let (started, may_end) = (Arc::new(Semaphore::new(0)), Arc::new(Semaphore::new(0)));
        let handler = {
            let (started, may_end) = (Arc::clone(&started), Arc::clone(&may_end));
            async move |tx: Tx<SqliteInbox>, body: String| {
                tx.execute("INSERT INTO orders VALUES (?1)", [&body])?;
                started.add_permits(1);
                if body == "wait" {
                    may_end.acquire().await?.forget();
                }
                Ok::<_, Failure>("created")
            }
        };
        let layer = IdempotencyLayer::single_caller(inbox.clone()).wait(Duration::from_secs(30));
        let app = Router::new().route("/orders", post(handler)).layer(layer);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move { axum::serve(listener, app).await });
        Self {
            address,
            inbox,
            started,
            may_end,
            _folder: folder,
        }
    }

    async fn connect(&self, key: &str, size: u64) -> TcpStream {
        let mut stream = TcpStream::connect(self.address).await.unwrap();
        let head =
            format!("POST /orders HTTP/1.1\r\nhost: test\r\nidempotency-key: {key}\r\ncontent-length: {size}\r\n\r\n");
        // The server may answer before it has read everything.
        let _ = stream.write_all(head.as_bytes()).await;
        stream
    }

    async fn orders(&self) -> i64 {
        let id = MessageId::new(inbox_test_servers::unique_name()).unwrap();
        let count = self.inbox.process(id, async |tx| {
            let count = tx.query_row("SELECT count(*) FROM orders", [], |row| row.get(0))?;
            Ok::<_, BoxError>(count)
        });
        match count.await.unwrap() {
            inbox_core::Outcome::Processed(count) => count,
            other => panic!("{other:?}"),
        }
    }
}

/// Returns the beginning of the response.
async fn status(stream: &mut TcpStream) -> String {
    let mut start = [0; 12];
    let read = tokio::time::timeout(Duration::from_secs(30), stream.read_exact(&mut start));
    assert_eq!(read.await.unwrap().unwrap(), start.len());
    String::from_utf8_lossy(&start[9..]).into_owned()
}

/// Returns the memory of this process in bytes.
fn memory() -> u64 {
    let statm = std::fs::read_to_string("/proc/self/statm").unwrap();
    statm.split(' ').nth(1).unwrap().parse::<u64>().unwrap() * 4096
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_input_gets_an_answer_and_needs_little_memory() {
    const GIB: u64 = 1 << 30;
    let server = Server::start().await;
    let before = memory();
    let mut huge_body = server.connect("a", GIB).await;
    let (mut receive, mut send) = huge_body.split();
    let sending = async {
        let part = vec![b'a'; 1 << 20];
        while send.write_all(&part).await.is_ok() {}
        std::future::pending::<()>().await;
    };
    let mut start = [0; 12];
    tokio::select! {
        // The server answers while the client is still sending.
        read = receive.read_exact(&mut start) => assert_eq!(read.unwrap(), 12),
        () = sending => {}
    }
    assert!(start.ends_with(b" 413"), "{}", start.escape_ascii());

    let huge_key = "k".repeat(1 << 20);
    assert_eq!(status(&mut server.connect(&huge_key, 0).await).await, "431");
    let grown = memory().saturating_sub(before);
    assert!(grown < 64 << 20, "{grown} bytes more");
    assert_eq!(server.orders().await, 0);
}

#[tokio::test]
async fn client_that_hangs_up_leaves_no_open_transaction() {
    let server = Server::start().await;
    for count in 1..=3 {
        let key = count.to_string();
        let mut in_body = server.connect(&key, 100).await;
        in_body.write_all(b"start").await.unwrap();
        drop(in_body);
        let mut in_handler = server.connect(&key, 4).await;
        in_handler.write_all(b"wait").await.unwrap();
        server.started.acquire().await.unwrap().forget();
        drop(in_handler);
        server.may_end.add_permits(1);
        // The next request gets the response of the first one, whose handler has finished.
        let mut again = server.connect(&key, 4).await;
        again.write_all(b"wait").await.unwrap();
        assert_eq!(status(&mut again).await, "200");
        assert_eq!(server.orders().await, count);
    }
}
