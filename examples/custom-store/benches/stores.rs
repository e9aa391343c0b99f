//! Compares `process` with handwritten code on each store, and the time per message with a small and a large backlog.
//!
//! ```sh
//! cargo bench --all-features --bench stores
//! ```

#![allow(clippy::result_large_err, reason = "redb's errors are large")]

use std::time::{Duration, Instant};

use custom_store::{Fjall, Redb, SqlTable};
use fjall::Readable;
use inbox_core::{BoxError, Inbox, MessageId, NewMessage, Pending, Take, Transactions};
use inbox_key_value::{KeyValue, KeyValueInbox};
use inbox_test_servers::postgres_url;
use redb::TableDefinition;
use sqlx::postgres::PgConnectOptions;
use sqlx::{AssertSqlSafe, query, raw_sql};

type Result<T = ()> = std::result::Result<T, BoxError>;

const SAMPLES: usize = 500;
const RECORDS: TableDefinition<&[u8], ()> = TableDefinition::new("records");
const INVOICES: TableDefinition<&[u8], u64> = TableDefinition::new("invoices");

/// Runs both by turns, so that they meet the same machine, and returns their median times.
async fn compare(
    first: impl AsyncFn(MessageId) -> Result,
    second: impl AsyncFn(MessageId) -> Result,
) -> Result<[Duration; 2]> {
    let mut times = [Vec::new(), Vec::new()];
    for sample in 0..SAMPLES {
        let start = Instant::now();
        first(MessageId::new(format!("first {sample}"))?).await?;
        times[0].push(start.elapsed());
        let start = Instant::now();
        second(MessageId::new(format!("second {sample}"))?).await?;
        times[1].push(start.elapsed());
    }
    Ok(times.map(|mut times| *times.select_nth_unstable(SAMPLES / 2).1))
}

fn report(what: &str, [first, second]: [Duration; 2]) {
    println!(
        "{what:<52} {first:>9.2?} {second:>9.2?}  ratio {:.2}",
        second.div_duration_f64(first)
    );
}

async fn inbox<K: KeyValue>(database: K) -> Result<Inbox<KeyValueInbox<K>>> {
    let inbox = Inbox::new(KeyValueInbox::new(database), "billing")?;
    inbox.setup().await?;
    Ok(inbox)
}

/// Half of the messages have one of 100 ordering keys. Each sample takes one, settles it, and enqueues another.
async fn backlogs<K: KeyValue>(name: &str, open: impl AsyncFn(&str) -> Result<K>) -> Result {
    let message = |id: MessageId| {
        let [even, key, ..] = *id.as_bytes();
        let message = NewMessage::new(id.to_string(), [0; 100])?;
        Ok::<_, BoxError>(if even % 2 == 0 {
            message.ordering_key((key % 100).to_string())
        } else {
            message
        })
    };
    let filled = async |size: u32| {
        let inbox = inbox(open(&format!("backlog_{size}")).await?).await?;
        for first in (0..size).step_by(100) {
            let batch = (first..first + 100).map(|number| message(MessageId::new(number.to_string())?));
            let mut tx = inbox.store().begin().await?;
            inbox.enqueue_batch(&mut tx, batch.collect::<Result<Vec<_>>>()?).await?;
            inbox.store().commit(tx).await?;
        }
        Ok::<_, BoxError>(inbox)
    };
    let step = async |inbox: &Inbox<KeyValueInbox<K>>, id| {
        let taken = inbox
            .store()
            .take_batch(inbox.group(), &Take::new(1, Duration::from_secs(60)))
            .await?
            .messages
            .remove(0);
        let mut tx = inbox.store().begin().await?;
        let leases = [taken.message.lease()];
        inbox.store().settle_batch(&mut tx, inbox.group(), &leases).await?;
        inbox.enqueue(&mut tx, message(id)?).await?;
        Ok(inbox.store().commit(tx).await?)
    };
    let (small, large) = (filled(1_000).await?, filled(100_000).await?);
    let times = compare(async |id| step(&small, id).await, async |id| step(&large, id).await).await?;
    report(&format!("{name}: with 1,000 and with 100,000 pending messages"), times);
    Ok(())
}

async fn on_redb(folder: &std::path::Path) -> Result {
    let inbox = inbox(Redb::open(folder.join("process.redb"))?).await?;
    let by_hand = async |id: MessageId| {
        let tx = inbox.store().database().db.begin_write()?;
        if tx.open_table(RECORDS)?.insert(&id.as_bytes()[..], ())?.is_none() {
            tx.open_table(INVOICES)?.insert(&id.as_bytes()[..], 250)?;
        }
        Ok(tx.commit()?)
    };
    let process = async |id: MessageId| {
        let outcome = inbox.process(id, async |tx| {
            tx.open_table(INVOICES)?.insert(&id.as_bytes()[..], 250)?;
            Ok::<_, redb::Error>(())
        });
        Ok(outcome.await.map(drop)?)
    };
    report("redb: by hand, and `process`", compare(by_hand, process).await?);
    backlogs("redb", async |name| {
        Ok(Redb::open(folder.join(format!("{name}.redb")))?)
    })
    .await
}

async fn on_fjall(folder: &std::path::Path) -> Result {
    let inbox = inbox(Fjall::open(folder.join("process"))?).await?;
    let db = &inbox.store().database().db;
    let open = |name| db.keyspace(name, fjall::KeyspaceCreateOptions::default);
    let (records, invoices) = (open("records")?, open("invoices")?);
    let by_hand = async |id: MessageId| {
        let mut tx = db.write_tx()?.durability(Some(fjall::PersistMode::SyncData));
        if !tx.contains_key(&records, id.as_bytes())? {
            tx.insert(&records, &id.as_bytes()[..], "");
            tx.insert(&invoices, &id.as_bytes()[..], "250");
        }
        Ok(tx.commit()??)
    };
    let process = async |id: MessageId| {
        let outcome = inbox.process(id, async |tx| {
            tx.insert(&invoices, &id.as_bytes()[..], "250");
            Ok::<_, BoxError>(())
        });
        Ok(outcome.await.map(drop)?)
    };
    report("fjall: by hand, and `process`", compare(by_hand, process).await?);
    backlogs("fjall", async |name| Ok(Fjall::open(folder.join(name))?)).await
}

async fn on_sql() -> Result {
    let open = async |schema: &str| {
        let options = postgres_url()
            .parse::<PgConnectOptions>()?
            .options([("search_path", schema)]);
        let table = SqlTable::new(options, 4);
        let create = format!(
            "CREATE SCHEMA {schema}; CREATE TABLE records (id bytea PRIMARY KEY); CREATE TABLE invoices (cents int)"
        );
        raw_sql(AssertSqlSafe(create)).execute(&table.pool).await?;
        Ok(table)
    };
    let inbox = inbox(open("process").await?).await?;
    let by_hand = async |id: MessageId| {
        let mut tx = inbox.store().database().pool.begin().await?;
        let claim = query("INSERT INTO records VALUES ($1) ON CONFLICT DO NOTHING").bind(id.as_bytes());
        if claim.execute(&mut *tx).await?.rows_affected() == 1 {
            query("INSERT INTO invoices VALUES (250)").execute(&mut *tx).await?;
        }
        Ok(tx.commit().await?)
    };
    let process = async |id: MessageId| {
        let outcome = inbox.process(id, async |tx| {
            query("INSERT INTO invoices VALUES (250)").execute(&mut ***tx).await
        });
        Ok(outcome.await.map(drop)?)
    };
    report("SQL table: by hand, and `process`", compare(by_hand, process).await?);
    backlogs("SQL table", open).await
}

#[tokio::main]
async fn main() -> Result {
    let folder = tempfile::tempdir()?;
    on_redb(folder.path()).await?;
    on_fjall(folder.path()).await?;
    Box::pin(on_sql()).await
}
