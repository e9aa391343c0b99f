//! Compares the PostgreSQL store with handwritten sqlx code that does the same work, on a private server.
//!
//! ```text
//! cargo bench --features postgres --bench postgres            # everything
//! cargo bench --features postgres --bench postgres -- process # or: claim, batch, size
//! ```
//!
//! With `-- large`, it measures a table of 10 million records instead. This takes a few minutes and 2 GB of disk space.

#![allow(clippy::unwrap_used, reason = "a benchmark may panic")]

mod sql;

use inbox::postgres::{PostgresInbox as Store, PostgresTx as Tx, sqlx};
use inbox::uuid::Uuid;
use inbox_benches::measure;
use inbox_test_servers::{Postgres, Stop};
use sql::{inbox, run};
use sqlx::postgres::{PgConnectOptions, PgPoolOptions};
use sqlx::{PgConnection, PgPool as Pool, Row, raw_sql};
use tokio::runtime::Runtime;

const CLAIM: &str = "INSERT INTO by_hand (event_id, consumer_group) VALUES ($1, 'billing') ON CONFLICT DO NOTHING";

fn main() {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let mut server = Postgres::start();
    let mut pool = runtime.block_on(connect(&server));
    if std::env::args().any(|argument| argument == "large") {
        // With the default of 128 MB, the indexes do not fit into the server's memory.
        runtime.block_on(run(&pool, "ALTER SYSTEM SET shared_buffers = '1GB'"));
        server.stop(Stop::Fast);
        server.start_again();
        pool = runtime.block_on(connect(&server));
        large(&runtime, &pool);
        return;
    }
    runtime.block_on(run(&pool, "CREATE TABLE effects (id uuid)"));
    sql::compare_with_handwritten(&runtime, &pool);
    if measure::is_wanted("size") {
        size(&runtime, &pool);
    }
}

async fn connect(server: &Postgres) -> Pool {
    let options = PgConnectOptions::new_without_pgpass()
        .host(server.socket_folder().to_str().unwrap())
        .port(server.port())
        .username("postgres")
        .database("postgres");
    PgPoolOptions::new()
        .max_connections(1)
        .connect_with(options)
        .await
        .unwrap()
}

/// Claims messages by hand, and returns the new ones.
async fn claim_batch(conn: &mut PgConnection, ids: Vec<Uuid>) -> sqlx::Result<Vec<Uuid>> {
    let claim = "INSERT INTO by_hand (event_id, consumer_group) SELECT id, 'billing' FROM unnest($1::uuid[]) AS a (id) \
                 ON CONFLICT DO NOTHING RETURNING event_id";
    sqlx::query_scalar(claim).bind(ids).fetch_all(conn).await
}

async fn write(conn: &mut PgConnection, ids: &[Uuid]) -> sqlx::Result<()> {
    let effect = sqlx::query("INSERT INTO effects SELECT * FROM unnest($1::uuid[])").bind(ids);
    effect.execute(conn).await.map(drop)
}

/// Measures the size of a record, including its index entries.
fn size(runtime: &Runtime, pool: &Pool) {
    runtime.block_on(inbox(pool, "filled"));
    let fill = "INSERT INTO filled (event_id, consumer_group) \
                SELECT gen_random_uuid(), 'billing' FROM generate_series(1, 500000)";
    runtime.block_on(run(pool, fill));
    let sql = "SELECT pg_total_relation_size('filled')::float8 / 500000";
    let row = runtime.block_on(raw_sql(sql).fetch_one(pool)).unwrap();
    println!("{:<52} {:.0}", "bytes per record, with indexes", row.get::<f64, _>(0));
}

/// Fills a table with 10 million records from the last week, and measures how fast it is.
fn large(runtime: &Runtime, pool: &Pool) {
    let full = runtime.block_on(inbox(pool, "full"));
    let empty = runtime.block_on(inbox(pool, "empty"));
    // Creating the indexes afterwards is faster.
    let sql = "ALTER TABLE \"full\" DROP CONSTRAINT full_pkey; DROP INDEX full_purge;
         INSERT INTO \"full\" (event_id, consumer_group, processed_at)
             SELECT gen_random_uuid(), CASE WHEN n % 100 = 0 THEN 'shipping' ELSE 'billing' END,
                    now() - n * interval '60 milliseconds'
             FROM generate_series(10000000, 1, -1) n;
         SET maintenance_work_mem = '1GB';
         ALTER TABLE \"full\" ADD PRIMARY KEY (event_id, consumer_group);
         CREATE INDEX ON \"full\" (consumer_group, date_trunc('minute', processed_at AT TIME ZONE 'UTC'))";
    runtime.block_on(async {
        run(pool, sql).await;
        run(pool, "VACUUM ANALYZE \"full\"").await;
        run(pool, "CREATE EXTENSION pg_prewarm; SELECT pg_prewarm('full_pkey')").await;
        run(pool, "CHECKPOINT").await;
    });
    measure::large(runtime, &full, &empty);
}
