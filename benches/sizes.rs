//! Measures the bytes per record, with indexes, with and without fingerprints.
//!
//! ```text
//! cargo bench --features mysql,postgres,redis --bench sizes
//! ```

#![allow(clippy::unwrap_used, reason = "a benchmark may panic")]

use inbox::mysql::MySqlInbox;
use inbox::postgres::PostgresInbox;
use inbox::redis::{RedisInbox, redis};
use inbox::sqlite::{SqliteInbox, rusqlite};
use inbox::{Delivery, Inbox, MessageId, Transactions, Upkeep};
use inbox_test_servers::{MySql, Postgres, Redis};

const BATCHES: i64 = 1_000;
const BATCH: i64 = 100;

type Deliver = fn(MessageId) -> Delivery;

#[tokio::main]
async fn main() {
    let cases: [(_, Deliver); 2] = [
        ("with", |id| id.with_payload(id.as_bytes())),
        ("without", Delivery::new),
    ];
    for (case, deliver) in cases {
        for (store, bytes) in [
            ("SQLite", on_sqlite(deliver).await),
            ("PostgreSQL", on_postgres(deliver).await),
            ("MariaDB", on_mysql(deliver).await),
            ("Redis", on_redis(deliver).await),
        ] {
            println!("{store}, {case} fingerprints: {}", bytes / (BATCHES * BATCH));
        }
    }
}

async fn fill(store: impl Transactions + Upkeep, deliver: Deliver) {
    let inbox = Inbox::new(store, "billing").unwrap();
    inbox.setup().await.unwrap();
    for batch in 0..BATCHES {
        let ids = (0..BATCH).map(|number| MessageId::new(format!("{batch}-{number}")).unwrap());
        let deliveries: Vec<_> = ids.map(deliver).collect();
        let mut tx = inbox.store().begin().await.unwrap();
        let claims = inbox.try_claim_batch(&mut tx, &deliveries).await.unwrap();
        assert!(claims.into_iter().all(|claim| claim.unwrap().is_new()));
        inbox.store().commit(tx).await.unwrap();
    }
}

async fn on_sqlite(deliver: Deliver) -> i64 {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("billing.db");
    fill(SqliteInbox::open(&path).await.unwrap(), deliver).await;
    let size = "SELECT page_count * page_size FROM pragma_page_count, pragma_page_size";
    let connection = rusqlite::Connection::open(path).unwrap();
    connection.query_row(size, [], |row| row.get(0)).unwrap()
}

async fn on_postgres(deliver: Deliver) -> i64 {
    let server = Postgres::start();
    let store = PostgresInbox::connect(&server.url()).await.unwrap();
    fill(store.clone(), deliver).await;
    let size = sqlx::query_scalar("SELECT pg_total_relation_size('inbox_events')");
    size.fetch_one(store.pool()).await.unwrap()
}

async fn on_mysql(deliver: Deliver) -> i64 {
    let server = MySql::start();
    let pool = sqlx::MySqlPool::connect(&server.url()).await.unwrap();
    fill(MySqlInbox::new(pool.clone()), deliver).await;
    sqlx::raw_sql("ANALYZE TABLE inbox_events")
        .execute(&pool)
        .await
        .unwrap();
    let size = "SELECT CAST(data_length + index_length AS SIGNED) FROM information_schema.tables \
                WHERE table_name = 'inbox_events'";
    sqlx::query_scalar(size).fetch_one(&pool).await.unwrap()
}

async fn on_redis(deliver: Deliver) -> i64 {
    let server = Redis::start(&Redis::DURABLE);
    let mut client = redis::Client::open(server.url()).unwrap();
    let mut used_memory = || {
        let info: redis::InfoDict = redis::cmd("INFO").query(&mut client).unwrap();
        info.get::<i64>("used_memory").unwrap()
    };
    let before = used_memory();
    fill(RedisInbox::builder().connect(&*server.url()).await.unwrap(), deliver).await;
    used_memory() - before
}
