//! Compares the Redis store with handwritten redis-rs code that does the same work, on a private server that does not
//! write to disk.
//!
//! `cargo bench --features redis --bench redis`. With `-- large`, it measures a database of 10 million records instead.
//! This takes a minute and 2 GB of memory.

#![allow(clippy::unwrap_used, reason = "a benchmark may panic")]

use std::time::{Duration, SystemTime};

use inbox::redis::redis::aio::MultiplexedConnection;
use inbox::redis::redis::{AsyncConnectionConfig, Client, Value, cmd, pipe};
use inbox::redis::{RedisInbox, RedisTx};
use inbox::{BoxError, Inbox, MessageId, Transactions, Upkeep};
use inbox_benches::measure::{self, Ids, compare, timed};
use inbox_test_servers::Redis;
use tokio::runtime::Runtime;

fn main() {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let server = Redis::start(&[]);
    let (inbox, connection) = runtime.block_on(connect(&server));
    if std::env::args().any(|argument| argument == "large") {
        runtime.block_on(fill(connection));
        let other = Redis::start(&[]);
        let (empty, _) = runtime.block_on(connect(&other));
        measure::large(&runtime, &inbox, &empty);
        return;
    }
    claim(&runtime, &inbox, &connection);
    process(&runtime, &inbox, &connection);
    batch(&runtime, &inbox, &connection);
    size(&runtime, &inbox, &connection);
}

async fn connect(server: &Redis) -> (Inbox<RedisInbox>, MultiplexedConnection) {
    let builder = RedisInbox::builder().accept_risk(inbox::Risk::LossOnCrash);
    let store = builder.connect(server.url()).await.unwrap();
    store.setup().await.unwrap();
    let client = Client::open(server.url()).unwrap();
    let config = AsyncConnectionConfig::new().set_response_timeout(None);
    let connection = client.get_multiplexed_async_connection_with_config(&config);
    let connection = connection.await.unwrap();
    (Inbox::new(store, "billing").unwrap(), connection)
}

/// Writes 10 million records from the last week.
async fn fill(mut connection: MultiplexedConnection) {
    const STEP: u32 = 10_000;
    const FILL: &str = "for i = ARGV[1], ARGV[1] + ARGV[2] - 1 do
        local id = string.format('%08x-0000-4000-8000-000000000000', i)
        local group = i % 100 == 0 and 'shipping' or 'billing'
        redis.call('SET', 'inbox:' .. id .. ':' .. group, ARGV[3], 'PX', 604800000)
    end";
    for first in (0..10_000_000).step_by(STEP as usize) {
        let time = SystemTime::now() - first * Duration::from_millis(60);
        let time = humantime::format_rfc3339_micros(time).to_string();
        let mut fill = cmd("EVAL");
        fill.arg(FILL).arg(0).arg(first).arg(STEP).arg(time);
        let () = fill.query_async(&mut connection).await.unwrap();
    }
}

/// Sends the same commands as the store: looks up the records, and then writes them, with their effects if there are
/// any.
async fn by_hand(connection: &mut MultiplexedConnection, ids: &[MessageId], effect: Option<&str>) {
    let keys: Vec<String> = ids.iter().map(|id| format!("hand:{id}:billing")).collect();
    let mut look_up = pipe();
    look_up.cmd("WATCH").arg(&keys).cmd("MGET").arg(&keys).cmd("TIME");
    let (_, values, time): (Value, Vec<Option<String>>, [String; 2]) = look_up.query_async(connection).await.unwrap();
    let mut commit = pipe();
    commit.atomic();
    for (key, value) in keys.iter().zip(&values) {
        if value.is_some() {
            continue;
        }
        commit.cmd("SET").arg(key).arg(&time[0]);
        commit.arg("NX").arg("PX").arg(7 * 24 * 60 * 60 * 1000);
        if let Some(effect) = effect {
            commit.rpush("hand:invoices", effect);
        }
    }
    let replies: Option<Vec<Value>> = commit.query_async(connection).await.unwrap();
    assert!(replies.is_some());
}

/// Measures a transaction that only claims one message.
fn claim(runtime: &Runtime, inbox: &Inbox<RedisInbox>, connection: &MultiplexedConnection) {
    let (mut our_ids, mut their_ids) = (Ids::default(), Ids::default());
    let ours = |times| {
        timed(times, || {
            runtime.block_on(async {
                let mut tx = inbox.store().begin().await.unwrap();
                assert!(inbox.try_claim(&mut tx, our_ids.next()).await.unwrap().is_new());
                inbox.store().commit(tx).await.unwrap();
            });
        })
    };
    let theirs = |times| {
        timed(times, || {
            runtime.block_on(by_hand(&mut connection.clone(), &[their_ids.next()], None));
        })
    };
    compare("one claim", 1_500, 10, ours, theirs);
}

/// Measures a transaction with one message and its effect.
fn process(runtime: &Runtime, inbox: &Inbox<RedisInbox>, connection: &MultiplexedConnection) {
    let (mut our_ids, mut their_ids) = (Ids::starting_at(1 << 32), Ids::starting_at(1 << 32));
    let ours = |times| {
        timed(times, || {
            let outcome = inbox.process(our_ids.next(), async |tx| {
                tx.pipe().rpush("invoices", "an invoice");
                Ok::<_, BoxError>(())
            });
            assert!(runtime.block_on(outcome).unwrap().may_acknowledge());
        })
    };
    let theirs = |times| {
        timed(times, || {
            runtime.block_on(by_hand(
                &mut connection.clone(),
                &[their_ids.next()],
                Some("an invoice"),
            ));
        })
    };
    compare("process one message", 1_500, 10, ours, theirs);
}

/// Measures a transaction with 100 messages and their effects.
fn batch(runtime: &Runtime, inbox: &Inbox<RedisInbox>, connection: &MultiplexedConnection) {
    let (mut our_ids, mut their_ids) = (Ids::starting_at(2 << 32), Ids::starting_at(2 << 32));
    let next = |ids: &mut Ids| -> Vec<MessageId> { (0..100).map(|_| ids.next()).collect() };
    let ours = |times| {
        timed(times, || {
            let batch = next(&mut our_ids);
            let outcomes = runtime.block_on(inbox.process_batch(
                &batch,
                |id| *id,
                async |tx: &mut RedisTx, new| {
                    for _message in new {
                        tx.pipe().rpush("invoices", "an invoice");
                    }
                    Ok::<_, BoxError>(())
                },
            ));
            assert!(outcomes.into_iter().all(|outcome| outcome.unwrap().may_acknowledge()));
        })
    };
    let theirs = |times| {
        timed(times, || {
            let batch = next(&mut their_ids);
            runtime.block_on(by_hand(&mut connection.clone(), &batch, Some("an invoice")));
        })
    };
    let ratio = compare("process 100 messages", 1_000, 2, ours, theirs);
    println!(
        "{:<52} {:.3}",
        "batch throughput relative to the work by hand",
        1.0 / ratio.median()
    );
}

/// Measures the memory that a record takes.
fn size(runtime: &Runtime, inbox: &Inbox<RedisInbox>, connection: &MultiplexedConnection) {
    let key = inbox.store().key(inbox.group(), Ids::default().next());
    let mut usage = cmd("MEMORY");
    let bytes: u64 = runtime
        .block_on(usage.arg("USAGE").arg(key).query_async(&mut connection.clone()))
        .unwrap();
    println!("{:<52} {bytes}", "bytes per record");
}
