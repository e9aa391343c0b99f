//! Awa's side of the comparison; benches/peers/run describes the commands.
//!
//! Awa 0.6.9 is at-least-once: its handlers have no supported way to complete a job in their transaction. So the effect is
//! made idempotent, and the clock stops only when Awa has also stored every completion.
//!
//! The first argument is a variant.
//! - enqueue: `plain` or `unique` (in the caller's transaction), `copy` or `copy-unique` (Awa's own transaction).
//! - work: `WORKERS:EFFECT`. WORKERS is `default`, or a number (which also turns deadlines off, for compact claims).
//!   EFFECT is `record` (a transaction with a record and the effect: fits any effect), `index` (one statement that relies on
//!   a unique index of the effects), or `none`.

use std::ops::Range;
use std::time::{Duration, Instant, SystemTime};

use awa::{Client, InsertOpts, JobArgs, JobError, JobResult, QueueConfig, QueueStorage, QueueStorageConfig, UniqueOpts};
use sqlx::{PgPool, postgres::PgPoolOptions};
use tokio::{sync::mpsc, time::sleep};

#[derive(Debug, serde::Deserialize, serde::Serialize)]
struct Order {
    n: i64,
}

impl JobArgs for Order {
    fn kind() -> &'static str {
        "order"
    }
}

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

#[tokio::main]
async fn main() -> Result {
    let arguments: Vec<&'static str> = std::env::args().skip(1).map(|word| &*word.leak()).collect();
    let (variant, command, total) = (arguments[0], arguments[1], arguments[2].parse::<i64>()?);
    let url = std::env::var("DATABASE_URL")?;
    let open = |size| PgPoolOptions::new().max_connections(size).test_before_acquire(false).connect(&url);
    // Awa's listeners and its leader keep connections, so its pool is larger than River's.
    let (own, pool) = (open(12).await?, open(16).await?);
    if command != "send" {
        awa::migrations::run(&own).await?;
        // What the first worker does in a new database. Without it, a backlog would go to the older, slower engine.
        sqlx::query("SELECT awa.storage_auto_finalize_if_fresh('awa')").execute(&own).await?;
    }
    assert_eq!(awa::storage::status(&own).await?.active_engine, "queue_storage");
    let store = QueueStorage::new(QueueStorageConfig::default())?;
    match command {
        "enqueue" => {
            let (size, mut warm) = (arguments[3].parse::<i64>()?, None);
            for first in (0..total).step_by(size as usize) {
                if first >= total / 10 {
                    warm.get_or_insert((first, Instant::now()));
                }
                enqueue(&store, &pool, first..total.min(first + size), variant).await?;
            }
            let (first, start) = warm.ok_or("too few transactions")?;
            let rate = (total - first) as f64 / start.elapsed().as_secs_f64();
            check(&pool, "SELECT count(*), count(DISTINCT args) FROM awa.ready_entries", total).await?;
            println!("rate {rate}");
        }
        "send" => {
            for n in 0..total {
                sleep(Duration::from_millis(120 + n as u64 * 37 % 100)).await;
                println!("sent {n} {}", enqueue(&store, &pool, n..n + 1, "plain").await?);
            }
        }
        "single" | "listen" | "lasting" => {
            let (workers, effect) = variant.split_once(':').ok_or("WORKERS:EFFECT")?;
            let schema = match effect {
                "record" => "CREATE TABLE processed (id bigint PRIMARY KEY, processed_at timestamptz NOT NULL DEFAULT now());
                             CREATE INDEX ON processed (processed_at)",
                "index" => "CREATE UNIQUE INDEX ON effects (n)",
                _ => "SELECT 1",
            };
            sqlx::raw_sql(schema).execute(&pool).await?;
            let config = match workers.parse() {
                Ok(max_workers) => QueueConfig { max_workers, deadline_duration: Duration::ZERO, ..Default::default() },
                Err(_) => QueueConfig::default(),
            };
            let (handlers, (commit, mut commits)) = (pool.clone(), mpsc::unbounded_channel());
            let client = Client::builder(own.clone())
                .queue("default", config)
                .register::<Order, _, _>(move |order, context| {
                    let (pool, commit, id) = (handlers.clone(), commit.clone(), context.job.id);
                    async move {
                        if command == "listen" {
                            println!("started {} {}", order.n, now());
                        }
                        if write(&pool, effect, id, order.n).await.map_err(JobError::retryable)? {
                            let _ = commit.send(());
                        }
                        Ok(JobResult::Completed)
                    }
                })
                .build()?;
            client.start().await?;
            println!("ready");
            if command == "lasting" {
                let (sent, rate) = keep_busy(&store, &pool, &mut commits, Duration::from_secs(total as u64)).await?;
                client.shutdown(Duration::from_secs(5)).await;
                check(&pool, "SELECT count(*), count(DISTINCT n) FROM effects", sent).await?;
                println!("rate {rate}");
                return Ok(());
            }
            let mut warm = None;
            for count in 1..=total {
                commits.recv().await;
                if count >= total / 10 {
                    warm.get_or_insert((count, Instant::now()));
                }
            }
            let (first, start) = warm.ok_or("no jobs")?;
            let effects = start.elapsed();
            // Completions are written in the background, without a bound. The last look itself is not timed.
            let completions = loop {
                let elapsed = start.elapsed();
                if store.queue_counts(&pool, "default").await?.terminal >= total {
                    break elapsed;
                }
                sleep(Duration::from_millis(10)).await;
            };
            client.shutdown(Duration::from_secs(5)).await;
            if effect != "none" {
                check(&pool, "SELECT count(*), count(DISTINCT n) FROM effects", total).await?;
            }
            let [until_effects, rate] = [effects, completions].map(|time| (total - first) as f64 / time.as_secs_f64());
            if command == "single" {
                eprintln!("  (awa {variant}: {until_effects:.0} until the last effect, {rate:.0} until the last completion)");
            }
            println!("rate {rate}");
        }
        _ => return Err("unknown command".into()),
    }
    Ok(())
}

/// Keeps 5,000 jobs waiting. Returns their number, and the rate of effects in the last fifth of the time.
async fn keep_busy(
    store: &QueueStorage,
    pool: &PgPool,
    commits: &mut mpsc::UnboundedReceiver<()>,
    time: Duration,
) -> Result<(i64, f64)> {
    // The channel keeps one entry for each effect.
    let (mut sent, mut rates) = (0, Vec::new());
    for _ in 0..5 {
        let (before, start) = (commits.len(), Instant::now());
        while start.elapsed() < time / 5 {
            if sent - (commits.len() as i64) < 5_000 {
                enqueue(store, pool, sent..sent + 1_000, "copy").await?;
                sent += 1_000;
            } else {
                sleep(Duration::from_millis(20)).await;
            }
        }
        rates.push((commits.len() - before) as f64 / start.elapsed().as_secs_f64());
    }
    for _ in 0..sent {
        commits.recv().await;
    }
    eprintln!("  {sent} messages; the rates of each fifth: {rates:.0?}");
    Ok((sent, rates[4]))
}

/// Returns whether the effect is new.
async fn write(pool: &PgPool, effect: &str, id: i64, n: i64) -> sqlx::Result<bool> {
    match effect {
        "record" => {
            let mut tx = pool.begin().await?;
            let record = sqlx::query("INSERT INTO processed (id) VALUES ($1) ON CONFLICT DO NOTHING").bind(id);
            let is_new = record.execute(&mut *tx).await?.rows_affected() == 1;
            if is_new {
                sqlx::query("INSERT INTO effects (n) VALUES ($1)").bind(n).execute(&mut *tx).await?;
            }
            tx.commit().await?;
            Ok(is_new)
        }
        "index" => {
            let insert = sqlx::query("INSERT INTO effects (n) VALUES ($1) ON CONFLICT DO NOTHING").bind(n);
            Ok(insert.execute(pool).await?.rows_affected() == 1)
        }
        _ => Ok(true),
    }
}

/// Inserts in one transaction, and returns the time just before the commit.
async fn enqueue(store: &QueueStorage, pool: &PgPool, numbers: Range<i64>, variant: &str) -> Result<u128> {
    let options = InsertOpts { unique: variant.ends_with("unique").then(UniqueOpts::default), ..Default::default() };
    let jobs = numbers.clone().map(|n| awa::model::insert::params_with(&Order { n }, options.clone()));
    if variant.starts_with("copy") {
        store.enqueue_params_copy(pool, &jobs.collect::<std::result::Result<Vec<_>, _>>()?).await?;
        return Ok(now());
    }
    let mut tx = pool.begin().await?;
    if numbers.end - numbers.start == 1 {
        awa::insert_with(&mut *tx, &Order { n: numbers.start }, options.clone()).await?;
    } else {
        awa::insert_many(&mut *tx, &jobs.collect::<std::result::Result<Vec<_>, _>>()?).await?;
    }
    let time = now();
    tx.commit().await?;
    Ok(time)
}

async fn check(pool: &PgPool, query: &'static str, total: i64) -> Result {
    assert_eq!(sqlx::query_as::<_, (i64, i64)>(query).fetch_one(pool).await?, (total, total), "{query}");
    Ok(())
}

fn now() -> u128 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap().as_micros()
}
