//! Measures what operators do with 100,000 dead letters. The targets:
//!
//! - Searching, grouping and exporting take at most 12 times as long as with a tenth of them, and no more memory.
//! - Retrying all is at least 10 times as fast as listing them and retrying one by one on PostgreSQL and MySQL, and no
//!   slower on the other stores.
//!
//! ```sh
//! cargo bench --all-features --bench operators                      # all stores
//! cargo bench --all-features --bench operators -- mysql --sample 1  # really retries all of them one by one
//! ```

use std::fs;
use std::hint::black_box;
use std::time::{Duration, Instant};

use clap::{Parser, ValueEnum};
use inbox::mysql::MySqlInbox;
use inbox::postgres::PostgresInbox;
use inbox::redis::RedisInbox;
use inbox::sqlite::SqliteInbox;
use inbox::{
    BoxError, Delivery, Inbox, Message, MessageId, Pending, PendingChange, PendingFilter, PendingMessage, PendingState,
    Transactions, Upkeep,
};
use inbox_test_servers::{mysql_url, postgres_url, redis_url, unique_name};
use inbox_test_support::OneMessage;

type Result<T = ()> = std::result::Result<T, BoxError>;

const SMALL: u32 = 10_000;
const LARGE: u32 = 100_000;
const BATCH: u32 = 1_000;

#[derive(Parser)]
struct Arguments {
    #[arg(default_values = ["sqlite", "postgres", "mysql", "redis"])]
    stores: Vec<Store>,
    /// Retries only one in this many messages one by one, and multiplies the time.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..))]
    sample: u32,
    /// How often to read the messages.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// `cargo bench` passes this.
    #[arg(long, hide = true)]
    bench: bool,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Store {
    Sqlite,
    Postgres,
    Mysql,
    Redis,
}

#[derive(Debug, Clone, Copy)]
enum Reading {
    Search,
    Grouping,
    Export,
}

// One thread, like the command.
#[tokio::main(flavor = "current_thread")]
async fn main() -> Result {
    let arguments = &Arguments::parse();
    let folder = tempfile::tempdir()?;
    for store in &arguments.stores {
        println!("{store:?}");
        match store {
            Store::Sqlite => {
                measure(arguments, async |name| {
                    SqliteInbox::open(folder.path().join(name)).await
                })
                .await?;
            }
            Store::Postgres => {
                let pool = sqlx::PgPool::connect(&postgres_url()).await?;
                // Like the command, which supports all poolers.
                let store = || PostgresInbox::builder(pool.clone()).prepared_statements(false);
                measure(arguments, async |name| store().table(name).build()).await?;
            }
            Store::Mysql => {
                let pool = sqlx::MySqlPool::connect(&mysql_url()).await?;
                measure(arguments, async |name| {
                    MySqlInbox::builder(pool.clone()).table(name).build()
                })
                .await?;
            }
            Store::Redis => {
                measure(arguments, async |name| {
                    RedisInbox::builder().prefix(name).connect(redis_url()).await
                })
                .await?;
            }
        }
    }
    Ok(())
}

/// `open` opens an empty store.
async fn measure<S: Transactions + Upkeep + Pending>(
    arguments: &Arguments,
    open: impl AsyncFn(String) -> inbox::Result<S>,
) -> Result {
    let small = fill(open(unique_name()).await?, SMALL).await?;
    let large = fill(open(unique_name()).await?, LARGE).await?;
    for reading in [Reading::Search, Reading::Grouping, Reading::Export] {
        let (mut of_small, mut of_large) = (Vec::new(), Vec::new());
        for _ in 0..arguments.rounds {
            // Both sizes get the same work, so that other load affects them alike.
            for _ in 0..LARGE / SMALL {
                of_small.push(read(&small, reading, SMALL).await?);
            }
            of_large.push(read(&large, reading, LARGE).await?);
        }
        // Later rounds would inherit memory that the large one has left to the process.
        let (less, more) = (of_small[0].1, of_large[0].1);
        let [short, long] = [of_small, of_large].map(|reads| reads.iter().map(|read| read.0).sum::<Duration>());
        let (short, long) = (short / arguments.rounds / (LARGE / SMALL), long / arguments.rounds);
        let (name, ratio) = (format!("{reading:?}"), long.div_duration_f64(short));
        println!("  {name:<9} {SMALL}: {short:>6.0?} {less} KiB   {LARGE}: {long:>8.2?} {more} KiB   ratio {ratio:.1}");
    }

    let (listing, retrying) = retry_one_by_one(&large, arguments.sample).await?;
    let start = Instant::now();
    let retried = large
        .apply(PendingChange::Retry, &large.select(&dead()).await?, |_| {})
        .await?;
    let time = start.elapsed();
    assert_eq!(retried.len(), LARGE as usize);
    let ratio = (listing + retrying).div_duration_f64(time);
    println!(
        "  Retry     in batches {time:.2?}   one by one {listing:.2?} + {retrying:.2?}   {ratio:.1} times as fast"
    );
    Ok(())
}

fn dead() -> PendingFilter {
    PendingFilter::new().state(PendingState::Dead)
}

/// Returns the time, and the peak memory of this process.
async fn read<S: Pending>(inbox: &Inbox<S>, reading: Reading, size: u32) -> Result<(Duration, u64)> {
    // On Linux, this resets the peak.
    let _ = fs::write("/proc/self/clear_refs", "5");
    let start = Instant::now();
    match reading {
        Reading::Search => {
            let last_order = dead().text(format!("A-{:06}", size - 1));
            assert_eq!(inbox.search(&last_order, None, 50).await?.len(), 1);
        }
        Reading::Grouping => {
            let groups = inbox.group_errors(&dead(), 100).await?.groups;
            let counts: Vec<u64> = groups.iter().map(|group| group.count).collect();
            assert_eq!(counts, [size - size / 1_000, size / 1_000].map(u64::from));
        }
        Reading::Export => {
            let (mut scan, mut lines) = (inbox.export(&dead()), 0);
            while let Some(pending) = scan.next().await? {
                black_box(pending.to_json());
                lines += 1;
            }
            assert_eq!(lines, size);
        }
    }
    Ok((start.elapsed(), peak_memory().unwrap_or_default()))
}

/// In KiB.
fn peak_memory() -> Option<u64> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    status.split_once("VmHWM:")?.1.split_whitespace().next()?.parse().ok()
}

/// Makes the calls of `inbox pending retry --all` in version 0.1.1, and makes the messages dead letters again. Returns the times for
/// listing and for retrying.
async fn retry_one_by_one<S: Pending>(inbox: &Inbox<S>, sample: u32) -> Result<(Duration, Duration)> {
    let (start, mut ids) = (Instant::now(), Vec::new());
    let mut page = inbox.list_pending(PendingState::Dead, None, BATCH).await?;
    while !page.is_empty() {
        ids.extend(page.iter().map(|pending| pending.message.id));
        page = inbox.list_pending(PendingState::Dead, page.last(), BATCH).await?;
    }
    let (listing, start) = (start.elapsed(), Instant::now());
    for &id in &ids[..(LARGE / sample) as usize] {
        assert!(inbox.store().retry(&inbox.key(id)).await?);
    }
    let retrying = start.elapsed() * sample;
    let waiting = inbox.select(&PendingFilter::new().state(PendingState::Waiting)).await?;
    let discarded = inbox.apply(PendingChange::Discard, &waiting, |_| {}).await?;
    inbox.apply(PendingChange::Restore, &discarded, |_| {}).await?;
    Ok((listing, retrying))
}

async fn fill<S: Transactions + Upkeep + Pending>(store: S, size: u32) -> Result<Inbox<S>> {
    let inbox = Inbox::new(store, "bench")?;
    let store = inbox.store();
    store.setup().await?;
    for first in (0..size).step_by(BATCH as usize) {
        let mut batch = (first..first + BATCH)
            .map(|number| dead_letter(&inbox, number))
            .collect::<Result<Vec<_>>>()?;
        batch.sort_by_key(|pending| pending.message.id);
        let deliveries: Vec<Delivery> = batch.iter().map(|pending| pending.message.id.into()).collect();
        let parked: Vec<_> = batch.iter().map(|pending| (pending, Duration::ZERO)).collect();
        let mut tx = store.begin().await?;
        store.try_claim_batch(&mut tx, inbox.group(), &deliveries).await?;
        store.park_batch(&mut tx, &parked).await?;
        store.commit(tx).await?;
    }
    Ok(inbox)
}

fn dead_letter<S: Pending>(inbox: &Inbox<S>, number: u32) -> Result<PendingMessage> {
    let name: String = number
        .to_string()
        .bytes()
        .map(|digit| char::from(digit - b'0' + b'a'))
        .collect();
    let payload = format!(r#"{{"order":"A-{number:06}","to":"{name}@example.com","cents":1999,"currency":"EUR"}}"#);
    let mut message = Message::new(MessageId::new(&name)?, payload);
    message.original_id.clone_from(&name);
    let mut pending = PendingMessage::new(inbox.group().clone(), message, PendingState::Dead);
    pending.error = match number % 1_000 {
        0 => "template is missing".into(),
        _ => format!("mailbox {name}@example.com: service unavailable"),
    };
    Ok(pending)
}
