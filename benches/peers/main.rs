//! Our side of the comparison with other libraries. `benches/peers/run` starts it, and describes its commands.
//!
//! The first argument is the driver: `sqlx` with the pool of `PostgresInbox::connect`,
//! `sqlx-unchained` without chained transactions, `sqlx-default` with sqlx's default pool, `tokio-postgres`, or
//! `tokio-postgres-chained`. `by-hand` and `by-hand-pipelined` are the [handwritten programs](by_hand).
//! The database is in `DATABASE_URL`.
//!
//! Consumers and producers run in spawned tasks, as in a `Service` or a web server. The future of `#[tokio::main]` has
//! its own thread, which the runtime would have to wake for every response from the database.
//!
//! With `proxy PORT`, it is the proxy for all contenders. With `fleet VARIANT`, it is a process of a fleet.
//! With `chain STORE N`, it runs N chains of jobs.

#![allow(clippy::unwrap_used, reason = "a benchmark may panic")]

mod by_hand;
mod chain;
mod consume;
mod driver;
mod enqueue;
mod fleet;
#[cfg(feature = "kafka")]
mod kafka;
mod lasting;
mod measure;
mod mixed;

use std::time::Duration;

use inbox::postgres::{PostgresInbox, deadpool_postgres, sqlx::PgPool};
use inbox::{BoxError, Inbox};
use inbox_benches::latency;
use tokio::spawn;

use self::by_hand::jobs::Settle;
use self::driver::Driver;

type Result<T = ()> = std::result::Result<T, BoxError>;
type Billing<P> = Inbox<PostgresInbox<P>>;

/// How many single messages run at once.
const WORKERS: usize = 16;

/// The payload of a message from the store.
#[derive(serde::Serialize, serde::Deserialize)]
struct Order {
    n: u32,
}

#[tokio::main]
async fn main() -> Result {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    // Under `cargo bench`, `DATABASE_URL` can be anybody's database.
    let is_cargo = arguments.contains(&"--bench");
    match &arguments[..] {
        [variant @ ("sqlx" | "sqlx-unchained"), command @ ..] if !is_cargo => {
            run(PgPool::open(&url()?).await?, *variant == "sqlx", command).await
        }
        ["sqlx-default", command @ ..] if !is_cargo => run(PgPool::connect(&url()?).await?, false, command).await,
        [variant @ ("tokio-postgres" | "tokio-postgres-chained"), command @ ..] if !is_cargo => {
            let pool = deadpool_postgres::Pool::open(&url()?).await?;
            run(pool, *variant != "tokio-postgres", command).await
        }
        ["by-hand", "single", total] if !is_cargo => by_hand::jobs::singly(total.parse()?, Settle::Separately).await,
        ["by-hand-pipelined", "single", total] if !is_cargo => {
            by_hand::jobs::singly(total.parse()?, Settle::Pipelined).await
        }
        ["by-hand", "batch", total, size] if !is_cargo => {
            by_hand::jobs::in_batches(total.parse()?, size.parse()?).await
        }
        #[cfg(feature = "kafka")]
        ["by-hand", "kafka-batch", address, topic, total, size] if !is_cargo => {
            Inbox::new(PostgresInbox::connect(&url()?).await?, "billing")?
                .setup()
                .await?;
            by_hand::kafka::for_each_group(address, topic, total.parse()?, size.parse()?).await
        }
        ["fleet", variant, command @ ..] if !is_cargo => fleet::run(variant, command).await,
        ["chain", store, chains] if !is_cargo => chain::run(store, chains.parse()?).await,
        ["proxy", port] if !is_cargo => {
            println!("port {}", latency::before(port.parse()?));
            std::future::pending().await
        }
        _ => {
            println!("To compare the library with its peers, use benches/peers/run.");
            Ok(())
        }
    }
}

fn url() -> Result<String> {
    Ok(std::env::var("DATABASE_URL")?)
}

async fn run<P: Driver>(pool: P, is_chained: bool, command: &[&str]) -> Result {
    let mut store = pool.clone().store(&url()?)?.chained_transactions(is_chained);
    if let ["writers", _, wakeups] = *command {
        store = store.wakeups(wakeups == "on");
    }
    let inbox = Inbox::new(store.build()?, "billing")?;
    inbox.setup().await?;
    match *command {
        ["enqueue", total, size] => spawn(enqueue::in_transactions(pool, inbox, total.parse()?, size.parse()?)).await?,
        ["writers", total, _] => enqueue::with_writers(&pool, &inbox, total.parse()?).await,
        ["send", total] => spawn(enqueue::slowly(pool, inbox, total.parse()?)).await?,
        ["listen", total] => consume::when_idle(inbox, total.parse()?).await,
        ["single", total] => consume::singly(inbox, total.parse()?, WORKERS, None).await,
        ["serial", total] => consume::singly(inbox, total.parse()?, 1, None).await,
        ["single", total, prefetch] => consume::singly(inbox, total.parse()?, WORKERS, Some(prefetch.parse()?)).await,
        ["consumer", seconds, keys] => {
            lasting::consume(inbox, Duration::from_secs(seconds.parse()?), keys.parse()?).await
        }
        ["relay", seconds, keys] => lasting::relay(inbox, Duration::from_secs(seconds.parse()?), keys.parse()?).await,
        ["publish", total] => consume::in_relay(inbox, total.parse()?).await,
        ["batch", total, size] => consume::in_batches(inbox, total.parse()?, size.parse()?).await,
        #[cfg(feature = "kafka")]
        ["kafka-batch", address, topic, total, size] => {
            let (total, size) = (total.parse()?, size.parse()?);
            let read = async |kafka| kafka::in_batches(kafka, inbox.clone(), total, size).await;
            kafka::for_each_group(address, topic, read).await
        }
        #[cfg(feature = "kafka")]
        ["kafka-keys", address, topic, total, _] => {
            let total = total.parse()?;
            let read = async |kafka| kafka::in_order(kafka, inbox.clone(), total).await;
            kafka::for_each_group(address, topic, read).await
        }
        _ => Err(format!("unknown command {command:?}; see benches/peers/run").into()),
    }
}
