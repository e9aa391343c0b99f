//! Whether costs grow only with the work. Each line ends with its target. Requires Linux.
//!
//! ```sh
//! cargo bench --features mongodb,mysql,nats,postgres,redis --bench growth
//! ```
//!
//! | case | measures |
//! | --- | --- |
//! | `subjects` | two relays with 10,000 subjects for a stream that does not answer |
//! | `start` | the first message of a consumer on a Redis with 500,000 keys |
//! | `memory` | a backlog of 1 MB messages on each store |
//! | `errors` | 1,000 dead letters with errors of 200 KB on Redis |
//! | `look-ups` | 2,000 look-ups at once on Redis, with a limit of 1,024 files |

mod errors;
mod look_ups;
mod memory;
mod start;
mod subjects;

use std::time::Duration;

use inbox_benches::ledgers::Result;
use inbox_benches::measure::is_wanted;
use inbox_test_support::Wait;

const WAIT: Wait = Wait::seconds(300).every_millis(5);

/// How long a burst may leave something behind.
const REST: Duration = Duration::from_secs(90);

const MB: usize = 1_000_000;

/// Returns the number behind a label, in a report of Linux or Redis.
fn figure(report: &str, label: &str) -> Result<usize> {
    let (_, rest) = report.split_once(label).ok_or(format!("the report has no {label}"))?;
    Ok(rest.split_whitespace().next().unwrap_or_default().parse()?)
}

#[tokio::main]
async fn main() -> Result {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    if arguments.first().is_some_and(|first| first == memory::CHILD) {
        return Box::pin(memory::child(&arguments[1..])).await;
    }
    if is_wanted("subjects") {
        Box::pin(subjects::compare()).await?;
    }
    if is_wanted("start") {
        Box::pin(start::compare()).await?;
    }
    if is_wanted("memory") {
        Box::pin(memory::measure()).await?;
    }
    if is_wanted("errors") {
        Box::pin(errors::compare()).await?;
    }
    if is_wanted("look-ups") {
        Box::pin(look_ups::compare()).await?;
    }
    Ok(())
}
