//! Compares the SQLite store with handwritten rusqlite code that does the same work: `cargo bench --bench sqlite`.
//!
//! Both run alternately on the same file. With `-- large`, it measures a table of 10 million records instead. This
//! takes a few minutes and 1 GB of disk space. With `-- gaps`, it measures what a consumer pays for leaving the write lock
//! to others.

#![allow(clippy::expect_used, reason = "a benchmark may panic")]

use std::cell::{Cell, RefCell};
use std::path::Path;
use std::time::{Duration, Instant};

use inbox::sqlite::rusqlite::{self, Connection, TransactionBehavior, params};
use inbox::sqlite::{SqliteInbox, SqliteTable, SqliteTx};
use inbox::{BoxError, Consumer, ConsumerGroup, Delivery, Inbox, MemoryBroker, Message};
use inbox_benches::measure::{self, Ids, compare, timed};
use tokio::runtime::Runtime;

const CLAIM: &str = "INSERT INTO inbox_events (event_id, consumer_group) VALUES (?1, ?2)
    ON CONFLICT (event_id, consumer_group) DO NOTHING";
const EFFECT: &str = "INSERT INTO invoices (event_id, cents) VALUES (?1, 100)";

/// Claims the messages, writes an effect for each new one, and commits.
fn process_by_hand(connection: &mut Connection, messages: &[Delivery], effects: bool) -> rusqlite::Result<()> {
    let tx = connection.transaction_with_behavior(TransactionBehavior::Immediate)?;
    {
        let (mut claim, mut effect) = (tx.prepare_cached(CLAIM)?, tx.prepare_cached(EFFECT)?);
        for message in messages {
            let id = message.id();
            if claim.execute(params![id.as_bytes(), "billing"])? == 1 && effects {
                effect.execute([id.as_bytes()])?;
            }
        }
    }
    tx.commit()
}

fn claim_by_us(table: &SqliteTable, connection: &mut Connection, group: &ConsumerGroup, message: Delivery) {
    let tx = connection
        .transaction_with_behavior(TransactionBehavior::Immediate)
        .expect("begin");
    let claim = table.try_claim_in(&tx, group, message).expect("claim");
    assert!(claim.is_new());
    tx.commit().expect("commit");
}

async fn process_one(inbox: &Inbox<SqliteInbox>, message: Delivery) {
    let handler = async |tx: &mut SqliteTx| {
        let mut effect = tx.prepare_cached(EFFECT)?;
        effect.execute([message.id().as_bytes()]).map(drop)
    };
    let outcome = inbox.process(message, handler).await;
    assert!(outcome.expect("process").may_acknowledge());
}

async fn process_batch(inbox: &Inbox<SqliteInbox>, messages: &[Delivery]) {
    let handler = async |tx: &mut SqliteTx, new: &[&Delivery]| {
        let mut effect = tx.prepare_cached(EFFECT)?;
        for message in new {
            effect.execute([message.id().as_bytes()])?;
        }
        Ok::<_, BoxError>(())
    };
    let outcomes = inbox.process_batch(messages, |message| *message, handler).await;
    assert!(outcomes.iter().all(Result::is_ok));
}

fn main() {
    let runtime = Runtime::new().expect("a runtime");
    let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a folder");
    if std::env::args().any(|argument| argument == "large") {
        large(&runtime, folder.path());
        return;
    }
    if std::env::args().any(|argument| argument == "gaps") {
        runtime.block_on(gaps(folder.path()));
        return;
    }
    let path = folder.path().join("bench.db");
    // Checkpoints take the same time for both, but happen at random moments.
    let configure = |connection: &Connection| connection.pragma_update(None, "wal_autocheckpoint", 0);
    let store = runtime.block_on(SqliteInbox::builder().on_connect(configure).open(&path));
    let inbox = Inbox::new(store.expect("a store"), "billing").expect("an inbox");
    runtime.block_on(inbox.setup()).expect("setup");
    let connect = || {
        let connection = Connection::open(&path).expect("a connection");
        configure(&connection).expect("a setting");
        connection
    };
    let (mut ours, mut by_hand, other) = (connect(), connect(), connect());
    let create = "CREATE TABLE invoices (event_id BLOB NOT NULL, cents INTEGER NOT NULL)";
    other.execute_batch(create).expect("a table");

    let ids = RefCell::new(Ids::default());
    let messages = |count: u32| -> Vec<Delivery> { (0..count).map(|_| ids.borrow_mut().next().into()).collect() };
    // Times `work` on `times` batches.
    let run = |times: u32, size: u32, work: &mut dyn FnMut(&[Delivery])| -> Duration {
        other
            .execute_batch("PRAGMA wal_checkpoint(TRUNCATE)")
            .expect("a checkpoint");
        let batches: Vec<_> = (0..times).map(|_| messages(size)).collect();
        let mut batches = batches.iter();
        timed(times, || work(batches.next().expect("a batch")))
    };

    let (table, group) = (SqliteTable::default(), inbox.group());
    compare(
        "one claim, from begin to commit (target 1.03)",
        501,
        10,
        |times| run(times, 1, &mut |batch| claim_by_us(&table, &mut ours, group, batch[0])),
        |times| {
            run(times, 1, &mut |batch| {
                process_by_hand(&mut by_hand, batch, false).expect("claim");
            })
        },
    );
    for (name, size) in [
        ("process: one message and its effect (target 1.08)", 1),
        ("process_batch: 100 messages and effects (target 1.05)", 100),
    ] {
        compare(
            name,
            501,
            if size == 1 { 10 } else { 3 },
            |times| {
                run(times, size, &mut |batch| match batch {
                    [message] => runtime.block_on(process_one(&inbox, *message)),
                    _ => runtime.block_on(process_batch(&inbox, batch)),
                })
            },
            |times| {
                run(times, size, &mut |batch| {
                    process_by_hand(&mut by_hand, batch, true).expect("process");
                })
            },
        );
    }
}

/// Compares a consumer that has the file to itself with one whose busy timeout is too short for gaps.
async fn gaps(folder: &Path) {
    const ROUNDS: u32 = 3;
    let mut with_gaps = 0.0;
    let mut without_gaps = 0.0;
    for round in 0..ROUNDS {
        let file = |name| folder.join(format!("{name}-{round}.db"));
        with_gaps += consumer_rate(&file("with"), Duration::from_secs(5)).await;
        without_gaps += consumer_rate(&file("without"), Duration::from_millis(499)).await;
    }
    println!(
        "batches of 20 handlers of 5 ms: {:.1} per second with gaps, {:.1} without, ratio {:.3} (target 0.9)",
        with_gaps / f64::from(ROUNDS),
        without_gaps / f64::from(ROUNDS),
        with_gaps / without_gaps
    );
}

/// Returns how many messages of a backlog a consumer handles per second.
async fn consumer_rate(path: &Path, busy_timeout: Duration) -> f64 {
    const WARM_UP: Duration = Duration::from_secs(1);
    /// A multiple of the time between two gaps.
    const MEASURED: Duration = Duration::from_secs(6);
    let store = SqliteInbox::builder().busy_timeout(busy_timeout).open(path).await;
    let inbox = Inbox::new(store.expect("a store"), "billing").expect("an inbox");
    inbox.setup().await.expect("setup");
    let broker = MemoryBroker::new();
    for number in 0..2_000 {
        broker.publish("orders", &number.to_string(), "");
    }
    let start = Instant::now() + WARM_UP;
    let count = Cell::new(0_u32);
    let handler = async |_: &mut SqliteTx, _: &Message| {
        tokio::time::sleep(Duration::from_millis(5)).await;
        if (start..start + MEASURED).contains(&Instant::now()) {
            count.set(count.get() + 1);
        }
        Ok::<_, BoxError>(())
    };
    let consumer = Consumer::new(broker, inbox)
        .batch(20)
        .concurrency(1)
        .until(tokio::time::sleep(WARM_UP + MEASURED));
    Box::pin(consumer.run(handler)).await.expect("a run");
    f64::from(count.get()) / MEASURED.as_secs_f64()
}

/// Fills a table with 10 million records from the last week, and measures how fast it is.
fn large(runtime: &Runtime, folder: &Path) {
    let path = folder.join("full.db");
    let full = Connection::open(&path).expect("a database");
    let create = SqliteTable::default().setup_sql();
    // Creating the index afterwards is faster.
    let sql = format!(
        "PRAGMA journal_mode = off; PRAGMA synchronous = off; PRAGMA cache_size = -1000000;
         {create}; DROP INDEX inbox_events_by_age;
         WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 10000000)
             INSERT INTO inbox_events (event_id, consumer_group, processed_at)
             SELECT CAST(printf('%016x', i * 1000000000) AS BLOB), iif(i % 100 = 0, 'shipping', 'billing'),
                    unixepoch() * 1000 - i * 7919 % 10000000 * 60 FROM n;
         {create}"
    );
    full.execute_batch(&sql).expect("10 million records");
    drop(full);
    let open = |path| {
        let store = runtime.block_on(SqliteInbox::open(path)).expect("a store");
        let inbox = Inbox::new(store, "billing").expect("an inbox");
        runtime.block_on(inbox.setup()).expect("setup");
        inbox
    };
    measure::large(runtime, &open(path), &open(folder.join("empty.db")));
}
