//! What a flood of jobs costs on PostgreSQL.
//!
//! - **Floods:** 200,000 jobs are throttled, or have no route. A job moves with two row updates, and should move once. A
//!   high-priority job should start within a second, and so should a normal one once the flood is sorted.
//! - **Tenants:** the time to process 50,000 jobs of 10 and of 10,000 tenants, divided by the time without tenants.
//!
//! ```sh
//! cargo bench --features postgres --bench flood
//! ```

use std::future::pending;
use std::sync::Arc;
use std::time::{Duration, Instant};

use inbox::postgres::{PostgresInbox, PostgresTx, sqlx};
use inbox::{BoxError, Consumer, Inbox, NewMessage, Priority, Route, Routes, Transactions};
use inbox_test_servers::Postgres;
use tokio::sync::Notify;
use tokio::time::sleep;

const FLOOD: u32 = 200_000;
const JOBS_OF_TENANTS: u32 = 50_000;
const WORKERS: usize = 6;

const SECOND: Duration = Duration::from_secs(1);

/// How long the consumer keeps running after the flood is sorted. This includes a sample of the unroutable jobs.
const OBSERVATION: Duration = Duration::from_secs(70);

#[derive(Debug, Clone, Copy)]
enum Case {
    Capped,
    LeasedWithOneAttempt,
    /// The high-priority job shares the flood's rate limit.
    RateLimited,
    Unroutable,
}

async fn nothing((): ()) -> Result<(), BoxError> {
    Ok(())
}

async fn endless((): ()) -> Result<(), BoxError> {
    pending().await
}

async fn report((): (), start: &Arc<Notify>) -> Result<(), BoxError> {
    start.notify_one();
    Ok(())
}

async fn open(url: &str) -> Result<Inbox<PostgresInbox>, BoxError> {
    let inbox = Inbox::new(PostgresInbox::connect(url).await?, "jobs")?;
    inbox.setup().await?;
    Ok(inbox)
}

async fn enqueue(
    inbox: &Inbox<PostgresInbox>,
    name: &str,
    count: u32,
    adapt: impl Fn(NewMessage, u32) -> NewMessage,
) -> Result<(), BoxError> {
    let job = |number| Ok(adapt(NewMessage::new(format!("{name}-{number}"), "")?, number));
    let jobs = (0..count).map(job).collect::<inbox::Result<Vec<_>>>()?;
    let mut tx = inbox.store().begin().await?;
    inbox.enqueue_batch(&mut tx, jobs).await?;
    Ok(inbox.store().commit(tx).await?)
}

fn routes(case: Case, start: Arc<Notify>) -> Routes<PostgresTx, Arc<Notify>> {
    let routes = Routes::new(start).on_step("other", report);
    let [flood, urgent] = ["flood", "urgent"].map(Route::subject);
    match case {
        Case::Capped => routes.on_step(urgent, report).on_step(flood.concurrency(2), endless),
        Case::LeasedWithOneAttempt => (routes.on_step(urgent, report))
            .on_step(flood.concurrency(2).attempts(1), endless)
            .leased(30 * SECOND),
        Case::RateLimited => routes
            .on_step(urgent.shared_rate_limit("mail", 10, SECOND), report)
            .on_step(flood.shared_rate_limit("mail", 10, SECOND), nothing),
        Case::Unroutable => routes.on_step(urgent, report),
    }
}

async fn measure_flood(case: Case) -> Result<(), BoxError> {
    let server = Postgres::start();
    let (inbox, start) = (open(&server.url()).await?, Arc::new(Notify::new()));
    enqueue(&inbox, "flood", FLOOD, |job, _| job.subject("flood")).await?;
    let latency = async |name: &str, subject: &str, priority| {
        enqueue(&inbox, name, 1, |job, _| job.subject(subject).priority(priority)).await?;
        let began = Instant::now();
        start.notified().await;
        Ok::<_, BoxError>(began.elapsed())
    };
    let script = async {
        let began = Instant::now();
        sleep(SECOND / 2).await;
        let urgent = latency("urgent", "urgent", Priority::High).await?;
        latency("behind", "other", Priority::Normal).await?;
        let sorting = began.elapsed();
        let normal = latency("normal", "other", Priority::Normal).await?;
        let later = latency("later", "urgent", Priority::High).await?;
        println!("{case:?}: sorting takes {sorting:.2?}, and a high-priority job waits {urgent:.2?} meanwhile");
        println!("{case:?}: then a normal job waits {normal:.2?}, and a high-priority job {later:.2?}");
        sleep(OBSERVATION).await;
        Ok::<_, BoxError>(())
    };
    let consumer = Consumer::from_store(inbox.clone())
        .concurrency(WORKERS)
        .handler_timeout(3_600 * SECOND);
    tokio::select! {
        ended = Box::pin(consumer.run_parallel(routes(case, Arc::clone(&start)))) => return Err(format!("{ended:?}").into()),
        ended = script => ended?,
    }
    // The server's statistics lag by at most ten seconds, in which no flood is moved any more.
    let query = "SELECT n_tup_upd::float8 FROM pg_stat_user_tables WHERE relid = 'inbox_pending'::regclass";
    let updates: f64 = sqlx::query_scalar(query).fetch_one(inbox.store().pool()).await?;
    println!("{case:?}: {:.2} updates per row", updates / f64::from(FLOOD));
    Ok(())
}

async fn time_with_tenants(tenants: u32) -> Result<Duration, BoxError> {
    async fn handle(_: &mut PostgresTx, (): ()) -> Result<(), BoxError> {
        Ok(())
    }
    let server = Postgres::start();
    let inbox = open(&server.url()).await?;
    let adapt = |job: NewMessage, number: u32| match number.checked_rem(tenants) {
        Some(tenant) => job.subject("work").fairness_key(tenant.to_string()),
        None => job.subject("work"),
    };
    enqueue(&inbox, "work", JOBS_OF_TENANTS, adapt).await?;
    let consumer = Consumer::from_store(inbox).concurrency(WORKERS);
    let counts = consumer.counts();
    let is_done = async move {
        while counts.get().processed < u64::from(JOBS_OF_TENANTS) {
            sleep(SECOND / 100).await;
        }
    };
    let began = Instant::now();
    Box::pin(consumer.until(is_done).run_parallel(Routes::new(()).on("work", handle))).await?;
    Ok(began.elapsed())
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    for case in [
        Case::Capped,
        Case::LeasedWithOneAttempt,
        Case::RateLimited,
        Case::Unroutable,
    ] {
        measure_flood(case).await?;
    }
    let plain = time_with_tenants(0).await?;
    println!("without tenants, {JOBS_OF_TENANTS} jobs take {plain:.2?}");
    for tenants in [10, 10_000] {
        let time = time_with_tenants(tenants).await?;
        println!(
            "{tenants} tenants take {time:.2?}, or {:.2} times that",
            time.div_duration_f64(plain)
        );
    }
    Ok(())
}
