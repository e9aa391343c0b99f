//! Compares the store for MySQL and MariaDB with handwritten sqlx code that does the same work, on a private server.
//!
//! ```text
//! cargo bench --features mysql --bench mysql            # everything
//! cargo bench --features mysql --bench mysql -- process # or: claim, batch
//! ```
//!
//! With `binlog` as a further argument, the server writes a binary log, so the store cannot use XA.

#![allow(clippy::unwrap_used, reason = "a benchmark may panic")]

mod sql;

use inbox::mysql::{MySqlInbox as Store, MySqlTx as Tx, sqlx};
use inbox::uuid::Uuid;
use inbox_test_servers::MySql;
use sqlx::mysql::{MySqlConnectOptions, MySqlPoolOptions};
use sqlx::{MySqlConnection, MySqlPool as Pool, QueryBuilder};

const CLAIM: &str = "INSERT INTO by_hand (event_id, consumer_group) VALUES (?, 'billing')";

fn main() {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let server = if std::env::args().any(|argument| argument == "binlog") {
        MySql::start()
    } else {
        MySql::start_without_binary_log()
    };
    let pool = runtime.block_on(connect(&server));
    runtime.block_on(sql::run(&pool, "CREATE TABLE effects (id BINARY(16)) ENGINE = InnoDB"));
    sql::compare_with_handwritten(&runtime, &pool);
}

async fn connect(server: &MySql) -> Pool {
    let options: MySqlConnectOptions = server.url().parse().unwrap();
    // As in a service, a transaction can begin while the pool tests the connection of the last one.
    let pool = MySqlPoolOptions::new().max_connections(4);
    pool.connect_with(options.socket(server.socket())).await.unwrap()
}

async fn write(conn: &mut MySqlConnection, ids: &[Uuid]) -> sqlx::Result<()> {
    let mut effect = QueryBuilder::new("INSERT INTO effects ");
    effect.push_values(ids, |mut row, id| {
        row.push_bind(*id);
    });
    effect.build().execute(conn).await.map(drop)
}

/// Claims messages by hand, and returns them. Fails unless all are new.
async fn claim_batch(conn: &mut MySqlConnection, ids: Vec<Uuid>) -> sqlx::Result<Vec<Uuid>> {
    let mut claim = QueryBuilder::new("INSERT INTO by_hand (event_id, consumer_group) ");
    claim.push_values(&ids, |mut row, id| {
        row.push_bind(*id).push("'billing'");
    });
    claim.build().execute(conn).await?;
    Ok(ids)
}
