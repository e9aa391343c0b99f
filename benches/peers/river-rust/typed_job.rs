//! `examples/typed_job.rs` in River for Rust, after the quick start in its README. `docs/guide.rs` compares their lengths.

use riverqueue::migrate::PostgresMigrator;
use riverqueue::sqlx::PgPool;
use riverqueue::{BoxError, Client, Job, JobArgs, QueueConfig, WorkContext, WorkOutcome, Workers};
use serde::{Deserialize, Serialize};

#[derive(Deserialize, JobArgs, Serialize)]
#[river(kind = "emails.send")]
struct SendEmail {
    address: String,
}

async fn send_email(_: WorkContext, job: Job<SendEmail>) -> Result<WorkOutcome, BoxError> {
    println!("sending an email to {}", job.args.address);
    Ok(WorkOutcome::Complete)
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let pool = PgPool::connect(&std::env::var("DATABASE_URL")?).await?;
    PostgresMigrator::new(pool.clone()).migrate_up().await?;
    let mut workers = Workers::new();
    workers.add_fn(send_email)?;
    let builder = Client::builder(pool.clone()).workers(workers);
    let client = builder.queue("default", QueueConfig::new(10)).build()?;

    let mut tx = pool.begin().await?;
    let address = "ann@example.com".into();
    client.insert(SendEmail { address }).tx(&mut tx).await?;
    tx.commit().await?;

    client.start()?.wait().await?;
    Ok(())
}
