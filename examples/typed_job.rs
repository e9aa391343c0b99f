//! Defines a job, enqueues it in a transaction of sqlx, and runs jobs until Ctrl-C.
//!
//! ```text
//! DATABASE_URL=postgres://localhost/shop cargo run --example typed_job --features postgres
//! ```

use inbox::postgres::PostgresInbox;
use inbox::postgres::sqlx::PgPool;
use inbox::{BoxError, Consumer, Inbox, NewMessage, Route, Routes, TypedMessage};
use serde::{Deserialize, Serialize};

#[derive(Deserialize, Serialize)]
struct SendEmail {
    address: String,
}

impl TypedMessage for SendEmail {
    const SUBJECT: &str = "emails.send";
}

async fn send_email(job: SendEmail) -> Result<(), BoxError> {
    println!("sending an email to {}", job.address);
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let pool = PgPool::connect(&std::env::var("DATABASE_URL")?).await?;
    let jobs = Inbox::new(PostgresInbox::new(pool.clone()), "jobs")?;
    jobs.setup().await?;

    let mut tx = pool.begin().await?;
    let address = "ann@example.com".into();
    jobs.enqueue(&mut tx, NewMessage::job(&SendEmail { address })?).await?;
    tx.commit().await?;

    let routes = Routes::new(()).on_step(Route::of::<SendEmail>(), send_email);
    Consumer::from_store(jobs).run_parallel(routes).await?;
    Ok(())
}
