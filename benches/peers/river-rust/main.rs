//! River's own crate for Rust, with the arguments and settings of ../river/main.go, and our settings for sqlx's pool.

use std::time::{Duration, Instant, SystemTime};

use riverqueue::migrate::PostgresMigrator;
use riverqueue::sqlx::{self, PgPool, postgres::PgPoolOptions};
use riverqueue::{BoxError, Client, InsertManyItem, InsertOpts, Job, JobArgs, QueueConfig, UniqueOpts};
use riverqueue::{WorkContext, WorkOutcome, Workers};
use tokio::sync::mpsc;

#[derive(Clone, Debug, serde::Deserialize, serde::Serialize, JobArgs)]
#[river(kind = "order")]
struct Order {
    n: i64,
}

type Result<T = ()> = std::result::Result<T, BoxError>;

#[tokio::main]
async fn main() -> Result {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let (variant, command, total) = (&*arguments[0], &*arguments[1], arguments[2].parse::<i64>()?);
    let url = std::env::var("DATABASE_URL")?;
    let open = |size| {
        PgPoolOptions::new()
            .max_connections(size)
            .test_before_acquire(false)
            .connect(&url)
    };
    let (own, pool) = (open(4).await?, open(16).await?);
    PostgresMigrator::new(own.clone()).migrate_up().await?;
    let builder = Client::builder(own);
    match command {
        "enqueue" => {
            let (client, size, mut warm) = (builder.build()?, arguments[3].parse::<i64>()?, None);
            for first in (0..total).step_by(size as usize) {
                if first >= total / 10 {
                    warm.get_or_insert((first, Instant::now()));
                }
                enqueue(&client, &pool, first..total.min(first + size), variant == "unique").await?;
            }
            report(
                &pool,
                "SELECT count(*), count(DISTINCT args) FROM river_job",
                total,
                warm,
            )
            .await?;
        }
        "send" => {
            let client = builder.build()?;
            for n in 0..total {
                tokio::time::sleep(Duration::from_millis(120 + n as u64 * 37 % 100)).await;
                println!("sent {n} {}", enqueue(&client, &pool, n..n + 1, false).await?);
            }
        }
        "single" | "listen" => {
            let (mut workers, (commit, mut commits)) = (Workers::new(), mpsc::unbounded_channel());
            let (handlers, is_listening) = (pool.clone(), command == "listen");
            workers.add_fn(move |context: WorkContext, job: Job<Order>| {
                let (pool, commit) = (handlers.clone(), commit.clone());
                async move {
                    if is_listening {
                        println!("started {} {}", job.args.n, now());
                    }
                    let mut tx = pool.begin().await?;
                    let insert = sqlx::query("INSERT INTO effects (n) VALUES ($1)");
                    insert.bind(job.args.n).execute(&mut *tx).await?;
                    context.job_complete_tx(&mut tx).await?;
                    tx.commit().await?;
                    let _ = commit.send(());
                    Ok::<_, riverqueue::Error>(WorkOutcome::Complete)
                }
            })?;
            let queue = match variant.parse() {
                Ok(workers) => QueueConfig::new(workers)
                    .with_fetch_cooldown(Duration::from_millis(2))
                    .with_fetch_poll_interval(Duration::from_millis(20)),
                Err(_) => QueueConfig::new(100),
            };
            let client = builder.workers(workers).queue("default", queue).build()?;
            let (mut running, mut warm) = (client.start()?, None);
            println!("ready");
            for count in 1..=total {
                commits.recv().await;
                if count >= total / 10 {
                    warm.get_or_insert((count, Instant::now()));
                }
            }
            report(&pool, "SELECT count(*), count(DISTINCT n) FROM effects", total, warm).await?;
            running.stop().await?;
        }
        _ => return Err("unknown command".into()),
    }
    Ok(())
}

/// Inserts in one transaction, and returns the time just before the commit.
async fn enqueue(client: &Client, pool: &PgPool, numbers: std::ops::Range<i64>, is_unique: bool) -> Result<u128> {
    let options = InsertOpts::default().with_unique(UniqueOpts::new().with_by_args(is_unique));
    let mut tx = pool.begin().await?;
    let jobs = numbers.map(|n| InsertManyItem::new(Order { n }, options.clone()));
    client.insert_many(jobs).tx(&mut tx).await?;
    let time = now();
    tx.commit().await?;
    Ok(time)
}

async fn report(pool: &PgPool, check: &'static str, total: i64, warm: Option<(i64, Instant)>) -> Result {
    let (first, start) = warm.ok_or("too few transactions")?;
    let rate = (total - first) as f64 / start.elapsed().as_secs_f64();
    assert_eq!(
        sqlx::query_as::<_, (i64, i64)>(check).fetch_one(pool).await?,
        (total, total)
    );
    println!("rate {rate}");
    Ok(())
}

fn now() -> u128 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap().as_micros()
}
