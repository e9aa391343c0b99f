//! How long a message waits on PostgreSQL behind 10,000 for a route that is at its cap, divided by the time to process them all
//! with steps that do nothing. The target is at most 0.2.
//!
//! ```sh
//! cargo bench --features postgres --bench flood
//! ```

use std::future::pending;
use std::sync::Arc;
use std::time::{Duration, Instant};

use inbox::postgres::PostgresInbox;
use inbox::{BoxError, Consumer, Inbox, NewMessage, Route, Routes, Transactions};
use inbox_test_servers::postgres_url;
use tokio::sync::Notify;

const FLOOD: usize = 10_000;

#[derive(Debug, Clone, Copy)]
enum Case {
    Processed,
    Capped,
    Leased,
    /// A crash would make dead letters of a whole page, so these are taken one per free worker.
    LeasedWithOneAttempt,
}

async fn nothing((): ()) -> Result<(), BoxError> {
    Ok(())
}

async fn endless((): ()) -> Result<(), BoxError> {
    pending().await
}

async fn report((): (), arrival: &Arc<Notify>) -> Result<(), BoxError> {
    arrival.notify_one();
    Ok(())
}

/// Returns the time until the message behind the flood runs.
async fn measure(case: Case) -> Result<Duration, BoxError> {
    let inbox = Inbox::new(PostgresInbox::connect(&postgres_url()).await?, format!("{case:?}"))?;
    inbox.setup().await?;
    for (subject, numbers) in [("flood", 0..FLOOD), ("other", FLOOD..FLOOD + 1)] {
        let messages = numbers.map(|number| Ok(NewMessage::new(number.to_string(), "")?.subject(subject)));
        let mut tx = inbox.store().begin().await?;
        inbox
            .enqueue_batch(&mut tx, messages.collect::<inbox::Result<Vec<_>>>()?)
            .await?;
        inbox.store().commit(tx).await?;
    }
    let (arrival, lease) = (Arc::new(Notify::new()), Duration::from_secs(30));
    let routes = Routes::new(Arc::clone(&arrival)).on_step("other", report);
    let capped = Route::subject("flood").concurrency(2);
    let routes = match case {
        Case::Processed => routes.on_step("flood", nothing),
        Case::Capped => routes.on_step(capped, endless),
        Case::Leased => routes.on_step(capped, endless).leased(lease),
        Case::LeasedWithOneAttempt => routes.on_step(capped.attempts(1), endless).leased(lease),
    };
    let began = Instant::now();
    tokio::select! {
        ended = Consumer::from_store(inbox).concurrency(6).run_parallel(routes) => Err(format!("{ended:?}").into()),
        () = arrival.notified() => Ok(began.elapsed()),
    }
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let whole = measure(Case::Processed).await?;
    println!("processing the flood takes {whole:.2?}");
    for case in [Case::Capped, Case::Leased, Case::LeasedWithOneAttempt] {
        let wait = measure(case).await?;
        println!(
            "{case:?}: the message waits {wait:.2?}, or {:.2} of that",
            wait.div_duration_f64(whole)
        );
    }
    Ok(())
}
