//! Keeps a consumer or a relay on MariaDB or MongoDB busy, with and without another session that holds a snapshot. It compares
//! the rates in the last fifth of the time. `benches/peers/run snapshot` does the same for PostgreSQL.
//!
//! ```sh
//! export PATH=$PATH:$(scripts/program mongodb)
//! cargo bench --all-features --bench snapshot
//! DURATION=20 ONLY="mysql relay" cargo bench --all-features --bench snapshot
//! ```
//!
//! `DURATION` is in seconds. The default is 55, because MongoDB ends a transaction after a minute. `ONLY` is a part of the titles.

#![allow(clippy::unwrap_used, reason = "a benchmark may panic")]

use std::time::Duration;

use inbox::{Consumer, Inbox, Outbox, Transactions};
use inbox_benches::ledgers::{Ledger, MySql, Result};
use inbox_benches::producer::{Confirming, Producer};
use inbox_test_servers::{MongoDb, mysql_url, unique_name};
use sqlx::{Connection, MySqlConnection, raw_sql};
use tokio::sync::oneshot;

#[derive(Clone, Copy)]
enum Role {
    Consumer,
    Relay,
}

#[tokio::main]
async fn main() -> Result {
    let hold = async |_: &_, _: &str| {
        let mut session = MySqlConnection::connect(&mysql_url()).await?;
        let begin = "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; START TRANSACTION WITH CONSISTENT SNAPSHOT";
        raw_sql(begin).execute(&mut session).await?;
        Ok(session)
    };
    compare("mysql", || MySql(mysql_url()), hold).await?;
    let hold = async |store: &<MongoDb as Ledger>::Store, name: &str| {
        let mut tx = store.begin().await?;
        MongoDb::effects(&mut tx, name).await?;
        Ok(tx)
    };
    compare("mongodb", MongoDb::start, hold).await
}

/// `hold` returns something that holds a snapshot until it is dropped.
async fn compare<L: Ledger, S>(
    store: &str,
    start: impl Fn() -> L,
    hold: impl AsyncFn(&L::Store, &str) -> Result<S>,
) -> Result {
    let only = std::env::var("ONLY").unwrap_or_default();
    for (role, name) in [(Role::Consumer, "consumer"), (Role::Relay, "relay")] {
        for keys in [0, 1_000] {
            let title = format!("{store} {name} with {keys} keys");
            if title.contains(&only) {
                let ledger = start();
                let without = Box::pin(measure(&ledger, role, keys, async |_, _| Ok(()))).await?;
                let with = Box::pin(measure(&ledger, role, keys, &hold)).await?;
                println!(
                    "{title}: {without:.0} per second, and {:.2} of that with a snapshot",
                    with / without
                );
            }
        }
    }
    Ok(())
}

async fn measure<L: Ledger, S>(
    ledger: &L,
    role: Role,
    keys: u32,
    hold: impl AsyncFn(&L::Store, &str) -> Result<S>,
) -> Result<f64> {
    let time = Duration::from_secs(std::env::var("DURATION").map_or(Ok(55), |text| text.parse())?);
    let name = unique_name();
    let inbox = Inbox::new(ledger.open(&name).await?, "bench")?;
    let (store, outbox) = (inbox.store(), Outbox::new(&inbox)?);
    inbox.setup().await?;
    ledger.create(store, &name).await?;
    let _snapshot = hold(store, &name).await?;

    let (stop, stopped) = oneshot::channel::<()>();
    let stopped = async { stopped.await.unwrap_or_default() };
    let produce = async |counts| {
        let _stop = stop;
        let write = async |messages| {
            let mut tx = store.begin().await?;
            match role {
                Role::Consumer => inbox.enqueue_batch(&mut tx, messages).await?,
                Role::Relay => outbox.send_batch(&mut tx, messages).await?,
            };
            store.commit(tx).await
        };
        Producer::new(counts, time, keys).run(write).await
    };
    let (rate, _) = match role {
        Role::Consumer => {
            let consumer = Consumer::from_store(inbox.clone()).concurrency(8).until(stopped);
            let counts = consumer.counts();
            tokio::try_join!(produce(counts), consumer.run(async |tx, _| L::invoice(tx, &name).await))?
        }
        Role::Relay => {
            let relay = outbox.relay(Confirming).until(stopped);
            tokio::try_join!(produce(relay.counts()), relay.run())?
        }
    };
    Ok(rate)
}
