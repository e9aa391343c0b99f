//! Compares a POST request through the HTTP layer with a handler that writes its record and response by hand, in one
//! transaction: `cargo bench --features http,postgres --bench http`. It first calls the router directly, and then through
//! a connection. `-- sqlite` or `-- postgres` selects a store.
//!
//! With `-- keys`, it sends a million requests with different keys instead, and prints how much memory the process needs.
//! This takes about two minutes.

#![allow(clippy::unwrap_used, reason = "a benchmark may panic")]

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::{Request, State};
use axum::http::{HeaderMap, StatusCode};
use axum::routing::post;
use inbox::http::{Failure, IdempotencyLayer, Tx};
use inbox::postgres::{PostgresInbox, sqlx};
use inbox::sqlite::SqliteInbox;
use inbox::sqlite::rusqlite::{Connection, TransactionBehavior, params};
use inbox::uuid::Uuid;
use inbox::{Fingerprint, Inbox, MessageId, Transactions};
use inbox_benches::measure::{Ids, compare, memory, timed};
use inbox_test_servers::Postgres;
use sqlx::PgPool;
use sqlx::postgres::{PgConnectOptions, PgPoolOptions};
use tokio::runtime::Runtime;
use tower_service::Service;

type Response = (StatusCode, String);

const ORDER: &str = r#"{"order_id":"o-1","amount_cents":250}"#;

fn main() {
    let runtime = Runtime::new().unwrap();
    let _context = runtime.enter();
    match std::env::args().nth(1).as_deref() {
        Some("keys") => send_many_keys(&runtime),
        Some("sqlite") => sqlite(&runtime),
        Some("postgres") => postgres(&runtime),
        _ => {
            sqlite(&runtime);
            postgres(&runtime);
        }
    }
}

/// Creates an order, and reads the response.
async fn order(app: &Router, key: MessageId) {
    let request = Request::post("/orders").header("idempotency-key", key.to_string());
    let request = request.body(Body::from(ORDER));
    let response = app.clone().call(request.unwrap()).await.unwrap();
    assert_eq!(response.status(), StatusCode::CREATED);
    to_bytes(response.into_body(), usize::MAX).await.unwrap();
}

/// A client with an open connection to a server.
struct Client(BufReader<TcpStream>);

impl Client {
    fn of(app: &Router, runtime: &Runtime) -> Self {
        let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        runtime.spawn(axum::serve(listener, app.clone()).into_future());
        Self(BufReader::new(stream))
    }

    fn order(&mut self, key: MessageId) {
        let request = format!(
            "POST /orders HTTP/1.1\r\nhost: shop\r\nidempotency-key: {key}\r\ncontent-type: application/json\r\n\
             content-length: {}\r\n\r\n{ORDER}",
            ORDER.len()
        );
        self.0.get_mut().write_all(request.as_bytes()).unwrap();
        let lines = self.0.by_ref().lines().map(Result::unwrap);
        let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
        assert_eq!(head[0], "HTTP/1.1 201 Created");
        let length = head.iter().find_map(|line| line.strip_prefix("content-length: "));
        self.0
            .read_exact(&mut vec![0; length.unwrap().parse().unwrap()])
            .unwrap();
    }
}

fn send_many_keys(runtime: &Runtime) {
    // In memory if possible, because the disk does not matter here.
    let folder = tempfile::tempdir_in("/dev/shm")
        .or_else(|_| tempfile::tempdir())
        .unwrap();
    let inbox = runtime.block_on(async {
        let store = SqliteInbox::open(folder.path().join("http.db")).await.unwrap();
        let inbox = Inbox::new(store, "api").unwrap();
        inbox.setup().await.unwrap();
        inbox
    });
    let app = Router::new().route("/orders", post((StatusCode::CREATED, "created")));
    let app = app.layer(IdempotencyLayer::single_caller(inbox)).with_state(());
    let mut ids = Ids::default();
    for sent in 0..=1_000_000 {
        if sent % 100_000 == 0 {
            println!("{sent:>9} keys: {:>6} KiB", memory());
        }
        runtime.block_on(order(&app, ids.next()));
    }
}

/// Calls `prepare` before each measurement.
fn compare_apps(name: &str, runtime: &Runtime, prepare: impl Fn(), ours: &Router, by_hand: &Router) {
    let run = |app: &Router, ids: &mut Ids, times| -> Duration {
        prepare();
        timed(times, || runtime.block_on(order(app, ids.next())))
    };
    let (mut our_ids, mut their_ids) = (Ids::default(), Ids::starting_at(1 << 32));
    compare(
        name,
        201,
        20,
        |times| run(ours, &mut our_ids, times),
        |times| run(by_hand, &mut their_ids, times),
    );

    let run = |client: &mut Client, ids: &mut Ids, times| -> Duration {
        prepare();
        timed(times, || client.order(ids.next()))
    };
    let (mut ours, mut by_hand) = (Client::of(ours, runtime), Client::of(by_hand, runtime));
    compare(
        "  through a connection",
        201,
        20,
        |times| run(&mut ours, &mut our_ids, times),
        |times| run(&mut by_hand, &mut their_ids, times),
    );
}

/// Returns the message id for the request's key. It is a hash, as in the layer, so that both indexes fill alike.
fn id_of(headers: &HeaderMap) -> MessageId {
    MessageId::from_parts(["POST", "/orders", headers["idempotency-key"].to_str().unwrap()]).unwrap()
}

/// Returns what must be stored of a response to send it again.
fn stored(body: &str) -> Vec<u8> {
    format!("HTTP/1.1 201 Created\r\ncontent-type: text/plain; charset=utf-8\r\n\r\n{body}").into()
}

fn sqlite(runtime: &Runtime) {
    const EFFECT: &str = "INSERT INTO orders (body) VALUES (?1)";

    async fn ours(tx: Tx<SqliteInbox>, body: String) -> Result<Response, Failure> {
        tx.prepare_cached(EFFECT)?.execute([&body])?;
        Ok((StatusCode::CREATED, format!("order {}", tx.last_insert_rowid())))
    }

    async fn by_hand(
        State(connection): State<Arc<Mutex<Connection>>>,
        headers: HeaderMap,
        body: String,
    ) -> Result<Response, Failure> {
        let (id, mut connection) = (id_of(&headers), connection.lock().unwrap());
        let tx = connection.transaction_with_behavior(TransactionBehavior::Immediate)?;
        let claim =
            "INSERT INTO by_hand (event_id, consumer_group, fingerprint) VALUES (?1, 'api', ?2) ON CONFLICT DO NOTHING";
        let fingerprint = Fingerprint::of(&body);
        let inserted = tx
            .prepare_cached(claim)?
            .execute([id.as_bytes(), fingerprint.as_bytes()])?;
        assert_eq!(inserted, 1);
        tx.prepare_cached(EFFECT)?.execute([&body])?;
        let response = format!("order {}", tx.last_insert_rowid());
        let store = "UPDATE by_hand SET answer = ?2 WHERE event_id = ?1 AND consumer_group = 'api'";
        tx.prepare_cached(store)?
            .execute(params![id.as_bytes(), stored(&response)])?;
        tx.commit()?;
        Ok((StatusCode::CREATED, response))
    }

    let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let path = folder.path().join("http.db");
    let inbox = runtime.block_on(async {
        for table in ["by_hand", "inbox_events"] {
            let store = SqliteInbox::builder().table(table).open(&path).await.unwrap();
            Inbox::new(store, "api").unwrap().setup().await.unwrap();
        }
        let store = SqliteInbox::open(&path).await.unwrap();
        let tx = store.begin().await.unwrap();
        tx.execute_batch("CREATE TABLE orders (body TEXT)").unwrap();
        store.commit(tx).await.unwrap();
        Inbox::new(store, "api").unwrap()
    });
    let other = Connection::open(&path).unwrap();
    let connection = Connection::open(&path).unwrap();
    connection.busy_timeout(Duration::from_secs(5)).unwrap();
    compare_apps(
        "one POST on SQLite (target 1.1)",
        runtime,
        || other.execute_batch("PRAGMA wal_checkpoint(RESTART)").unwrap(),
        &Router::new()
            .route("/orders", post(ours))
            .layer(IdempotencyLayer::single_caller(inbox))
            .with_state(()),
        &Router::new()
            .route("/orders", post(by_hand))
            .with_state(Arc::new(Mutex::new(connection))),
    );
}

fn postgres(runtime: &Runtime) {
    const EFFECT: &str = "INSERT INTO orders (body) VALUES ($1)";

    async fn ours(mut tx: Tx<PostgresInbox>, body: String) -> Result<Response, Failure> {
        sqlx::query(EFFECT).bind(&body).execute(&mut **tx).await?;
        Ok((StatusCode::CREATED, "created".into()))
    }

    async fn by_hand(State(pool): State<PgPool>, headers: HeaderMap, body: String) -> Result<Response, Failure> {
        let id = id_of(&headers).as_uuid();
        let mut tx = pool.begin().await?;
        let claim =
            "INSERT INTO by_hand (event_id, consumer_group, fingerprint) VALUES ($1, 'api', $2) ON CONFLICT DO NOTHING";
        let fingerprint = Uuid::from_bytes(Fingerprint::of(&body).into());
        let claim = sqlx::query(claim).bind(id).bind(fingerprint);
        assert_eq!(claim.execute(&mut *tx).await?.rows_affected(), 1);
        sqlx::query(EFFECT).bind(&body).execute(&mut *tx).await?;
        let store = "UPDATE by_hand SET answer = $2 WHERE event_id = $1 AND consumer_group = 'api'";
        sqlx::query(store)
            .bind(id)
            .bind(stored("created"))
            .execute(&mut *tx)
            .await?;
        tx.commit().await?;
        Ok((StatusCode::CREATED, "created".into()))
    }

    let server = Postgres::start();
    let options = PgConnectOptions::new_without_pgpass()
        .host(server.socket_folder().to_str().unwrap())
        .port(server.port())
        .username("postgres")
        .database("postgres");
    let (pool, inbox) = runtime.block_on(async {
        let pool = PgPoolOptions::new()
            .max_connections(1)
            .connect_with(options)
            .await
            .unwrap();
        sqlx::query("CREATE TABLE orders (body text)")
            .execute(&pool)
            .await
            .unwrap();
        let by_hand = PostgresInbox::builder(pool.clone()).table("by_hand").build().unwrap();
        Inbox::new(by_hand, "api").unwrap().setup().await.unwrap();
        let inbox = Inbox::new(PostgresInbox::new(pool.clone()), "api").unwrap();
        inbox.setup().await.unwrap();
        (pool, inbox)
    });
    compare_apps(
        "one POST on PostgreSQL (target 1.1)",
        runtime,
        || (),
        &Router::new()
            .route("/orders", post(ours))
            .layer(IdempotencyLayer::single_caller(inbox))
            .with_state(()),
        &Router::new().route("/orders", post(by_hand)).with_state(pool),
    );
}
