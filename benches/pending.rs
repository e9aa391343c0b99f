//! Compares the time per message with 100,000 pending messages and with 1,000. The target is a ratio of at most 1.5.
//! Both stores have 100,000 records, so that they differ only in their backlogs.
//!
//! ```sh
//! cargo bench --all-features --bench pending                       # all stores
//! cargo bench --all-features --bench pending -- redis --large 20000
//! ```

use clap::{Parser, ValueEnum};
use inbox::BoxError;
use inbox::mysql::MySqlInbox;
use inbox::postgres::PostgresInbox;
use inbox::redis::RedisInbox;
use inbox::sqlite::SqliteInbox;
use inbox_benches::backlog::{BATCH, compare};
use inbox_test_servers::{mysql_url, postgres_url, redis_url};

/// Enough for several of SQLite's checkpoints.
const ROUNDS: u32 = 300;

#[derive(Parser)]
struct Arguments {
    #[arg(default_values = ["sqlite", "postgres", "mysql", "redis"])]
    stores: Vec<Store>,
    /// The size of the large backlog.
    #[arg(long, default_value_t = 100_000)]
    large: u32,
    /// Statements for each connection to SQLite, to try other settings.
    #[arg(long, default_value = "")]
    pragmas: String,
    /// `cargo bench` passes this.
    #[arg(long, hide = true)]
    bench: bool,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Store {
    Sqlite,
    Postgres,
    Mysql,
    Redis,
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let Arguments {
        stores, large, pragmas, ..
    } = Arguments::parse();
    let folder = tempfile::tempdir()?;
    for store in stores {
        println!("{store:?}: time to take, settle and park a message, in batches of {BATCH}");
        match store {
            Store::Sqlite => {
                compare(large, ROUNDS, async |name| {
                    let pragmas = pragmas.clone();
                    let builder =
                        SqliteInbox::builder().on_connect(move |connection| connection.execute_batch(&pragmas));
                    builder.open(folder.path().join(name)).await
                })
                .await?;
            }
            Store::Postgres => {
                let pool = sqlx::PgPool::connect(&postgres_url()).await?;
                compare(large, ROUNDS, async |name| {
                    PostgresInbox::builder(pool.clone()).table(name).build()
                })
                .await?;
            }
            Store::Mysql => {
                let pool = sqlx::MySqlPool::connect(&mysql_url()).await?;
                compare(large, ROUNDS, async |name| {
                    MySqlInbox::builder(pool.clone()).table(name).build()
                })
                .await?;
            }
            Store::Redis => {
                compare(large, ROUNDS, async |name| {
                    RedisInbox::builder().prefix(name).connect(redis_url()).await
                })
                .await?;
            }
        }
    }
    Ok(())
}
