//! A process with a schedule and a limited route. `scripts/release/old-programs` also builds it as the example `timers` of each
//! last release. Its arguments are the store's URL, the schedule's interval and the limit's, in milliseconds.

use std::time::Duration;

use inbox::{BoxError, Consumer, Inbox, Route, Routes, Schedule, Transactions};

#[allow(dead_code, reason = "today's version runs in the test's process")]
#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [url, tick, label] = &arguments[..] else {
        return Err("pass a URL and two intervals".into());
    };
    let intervals = [tick.parse()?, label.parse()?];
    match url.strip_prefix("sqlite:") {
        Some(path) => {
            run(
                inbox::sqlite::SqliteInbox::open(path).await?,
                intervals,
                std::future::pending(),
            )
            .await
        }
        #[cfg(feature = "postgres")]
        None => {
            run(
                inbox::postgres::PostgresInbox::connect(url).await?,
                intervals,
                std::future::pending(),
            )
            .await
        }
        #[cfg(not(feature = "postgres"))]
        None => Err("this URL needs the feature `postgres`".into()),
    }
}

async fn handle<Tx>(_: &mut Tx, (): ()) -> Result<(), BoxError> {
    Ok(())
}

pub(crate) async fn run<S: Transactions>(
    store: S,
    intervals: [u64; 2],
    until: impl Future<Output = ()> + Send + 'static,
) -> Result<(), BoxError> {
    let [tick, label] = intervals.map(Duration::from_millis);
    let routes = Routes::new(())
        .schedule(Schedule::every("tick", tick)?, handle)
        .on(Route::subject("label").rate_limit(1, label), handle)
        .on("remind", handle);
    Consumer::from_store(Inbox::new(store, "shop")?)
        .until(until)
        .run_parallel(routes)
        .await?;
    Ok(())
}
