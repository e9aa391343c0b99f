//! Handwritten programs that show how fast the library could be. They send the library's statements, guard and timeouts
//! through tokio-postgres, but handle no failure, order, lane or lease renewal.

pub(crate) mod jobs;
#[cfg(feature = "kafka")]
pub(crate) mod kafka;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use inbox::postgres::tokio_postgres::{self, Client, NoTls};

use crate::measure::{EFFECTS, report, timed_count};
use crate::{Result, url};

const BEGIN: &str = "BEGIN; DECLARE inbox_guard NO SCROLL CURSOR WITH HOLD FOR \
    SELECT ('handlers must not send COMMIT' || left(pg_catalog.set_config('exit_on_error', 'on', true), 0))::int; \
    SET LOCAL idle_in_transaction_session_timeout = 90000; SET LOCAL lock_timeout = 5000; SAVEPOINT inbox";

const COMMIT: &str = "RELEASE SAVEPOINT inbox; CLOSE inbox_guard; COMMIT";

/// Returns a statement from the snapshots, which the tests of `inbox-postgres` keep current.
fn statement(name: &str) -> &'static str {
    let snapshots = concat!(
        include_str!("../../../inbox-postgres/tests/statements/pending.sql"),
        include_str!("../../../inbox-postgres/tests/statements/claim.sql"),
    );
    let (_, rest) = snapshots.split_once(&format!("-- {name}\n")).unwrap();
    rest.split("\n\n").next().unwrap()
}

async fn connect() -> Result<Client> {
    let (client, connection) = tokio_postgres::connect(&url()?, NoTls).await?;
    tokio::spawn(connection);
    Ok(client)
}

/// The number of committed effects.
#[derive(Clone, Default)]
struct Commits(Arc<AtomicU64>);

impl Commits {
    fn add(&self, count: usize) {
        self.0.fetch_add(count as u64, Ordering::Relaxed);
    }

    async fn report(&self, total: u32) -> Result {
        let rate = timed_count(|| self.0.load(Ordering::Relaxed), total).await;
        report(EFFECTS, total, rate).await
    }
}
