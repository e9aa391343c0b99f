//! What the benchmarks of Kafka, RabbitMQ and SQS share. Each program writes one row per message to PostgreSQL.
//!
//! The cases are `pipeline`, `payloads`, `replay`, `order`, `keys` and `memory`. The programs of a comparison take
//! turns on the same servers, and each figure is the median over all rounds. The variable `ROUNDS` sets their number,
//! `PAYLOAD` the bytes of a payload, and `KEYS` the number of message keys, which can be 0.

use std::collections::HashSet;
use std::process::Command;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use inbox::postgres::PostgresInbox;
use inbox::postgres::sqlx::postgres::PgPoolOptions;
use inbox::postgres::sqlx::{self, PgConnection, PgPool};
use inbox::uuid::Uuid;
use inbox::{Broker, Consumer, Inbox, Message, MessageId};
use inbox_test_servers::Postgres;
use tokio::sync::oneshot;
use tokio::time::sleep;

/// The shape of the pipelines, with and without the library.
pub const BATCH: usize = 250;
pub const CONCURRENCY: usize = 3;
pub const PREFETCH: usize = 1_000;

/// How long the slow handler takes.
const SLOW: Duration = Duration::from_millis(10);

/// When the current program has written effects, and how many.
static WRITES: Mutex<Vec<(Instant, u32)>> = Mutex::new(Vec::new());

/// The first argument of the process whose memory is measured.
const MEMORY_CHILD: &str = "memory-child";

/// The part of a benchmark that depends on the broker. A backlog is the name of a queue or topic.
pub trait Bench {
    type Broker: Broker;

    /// The number of messages in a round of `pipeline`. The rounds have the same ids, so it exceeds what the store remembers.
    const MESSAGES: u32;
    /// The sizes of the backlogs in `memory`.
    const BACKLOGS: [u32; 2];
    /// Whether a backlog can be read again.
    const IS_LOG: bool;

    async fn connect(address: &str) -> Self;

    /// Returns a backlog in which the next subscriber finds the first `messages` [orders](order).
    async fn backlog(&self, messages: u32) -> String;

    async fn broker(&self, backlog: &str) -> Self::Broker;

    /// By hand: passes batches to [`Database::write`], several at once, and acknowledges them. Returns the time from
    /// before it connects until the last commit.
    async fn pipeline(&self, backlog: &str, messages: u32, database: &Database) -> Duration;

    /// By hand: passes one message after the other to [`Database::write_slowly`], and acknowledges it.
    async fn sequential(&self, backlog: &str, messages: u32, database: &Database) -> Duration;

    /// Returns the number of requests of the programs since the last call, if they cost money.
    fn requests(&self) -> Option<u32> {
        None
    }
}

/// Returns a message whose payload is its number. By default, it has one of 1,000 keys.
pub fn order(subject: &str, number: u32) -> Message {
    let id = format!("order-{number}");
    let bytes = std::env::var("PAYLOAD").map_or(0, |bytes| bytes.parse().unwrap());
    let mut message = Message::new(MessageId::new(&id).unwrap(), format!("{number:0bytes$}"));
    message.original_id = id;
    message.subject = subject.into();
    let keys = std::env::var("KEYS").map_or(1_000, |keys| keys.parse().unwrap());
    if let Some(key) = number.checked_rem(keys) {
        message.headers.push(Message::KEY_HEADER, key.to_string());
    }
    message
}

/// Runs the cases on the command line, or all. `start` returns a server and its address.
pub async fn main<B: Bench, S>(start: impl FnOnce() -> (S, String)) {
    let names: Vec<String> = std::env::args().skip(1).filter(|name| name != "--bench").collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    if let [MEMORY_CHILD, address, postgres, backlog, messages] = names[..] {
        let (bench, database) = (B::connect(address).await, Database::connect(postgres).await);
        whole_batches(bench.broker(backlog).await, messages.parse().unwrap(), &database).await;
        return println!("{}", peak_memory());
    }
    let is_wanted = |name| names.is_empty() || names.contains(&name);
    let ((_server, address), postgres) = (start(), Postgres::start());
    let (bench, database) = (B::connect(&address).await, Database::connect(&postgres.url()).await);
    if is_wanted("pipeline") {
        let programs = [Program::Pipeline, Program::BatchConsumer].map(|program| (program, B::MESSAGES));
        compare(&bench, &database, 15, programs).await;
    }
    if is_wanted("payloads") {
        let batches = [Program::UncomparedBatches, Program::BatchConsumer];
        compare(&bench, &database, 9, batches.map(|program| (program, B::MESSAGES))).await;
        let singles = [Program::UncomparedSingles, Program::Singles];
        compare(&bench, &database, 15, singles.map(|program| (program, 5_000))).await;
    }
    if is_wanted("replay") && B::IS_LOG {
        let programs = [Program::BatchConsumer, Program::Replay].map(|program| (program, B::MESSAGES));
        compare(&bench, &database, 5, programs).await;
    }
    if is_wanted("order") {
        compare(
            &bench,
            &database,
            3,
            [(Program::Loop, 200), (Program::OrderedConsumer, 3_000)],
        )
        .await;
    }
    if is_wanted("keys") && B::IS_LOG {
        let batches = [Program::BatchConsumer, Program::KeyedBatches];
        compare(&bench, &database, 7, batches.map(|program| (program, B::MESSAGES))).await;
        let singles = [Program::Singles, Program::KeyedSingles];
        compare(&bench, &database, 7, singles.map(|program| (program, 20_000))).await;
    }
    if is_wanted("memory") {
        let mut first = None;
        for messages in B::BACKLOGS {
            let backlog = bench.backlog(messages).await;
            let arguments = [MEMORY_CHILD, &address, &postgres.url(), &backlog, &messages.to_string()];
            let output = Command::new(std::env::current_exe().unwrap())
                .args(arguments)
                .output()
                .unwrap();
            assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
            database.check_and_clear(messages).await;
            let peak: f64 = String::from_utf8_lossy(&output.stdout).trim().parse().unwrap();
            let ratio = peak / *first.get_or_insert(peak);
            println!("peak memory, backlog of {messages:<9} {peak:>8} KiB {ratio:>6.2}");
        }
    }
}

#[derive(Debug, Clone, Copy)]
enum Program {
    Pipeline,
    BatchConsumer,
    /// The same, after another subscriber has processed the backlog.
    Replay,
    /// The consumer of batches with `ignore_payloads`.
    UncomparedBatches,
    /// Sixteen workers with one message per transaction.
    Singles,
    UncomparedSingles,
    /// The consumer of batches with its default ordering. The programs above turn ordering off, like the handwritten
    /// ones.
    KeyedBatches,
    KeyedSingles,
    Loop,
    OrderedConsumer,
}

/// Runs each program with its number of messages. Prints its rate, and the ratio to that of the first one. If both write
/// effects, also prints these without the first tenth of the writes, and so without the time to connect and start.
async fn compare(bench: &impl Bench, database: &Database, rounds: usize, programs: [(Program, u32); 2]) {
    let rounds = std::env::var("ROUNDS").map_or(rounds, |rounds| rounds.parse().unwrap());
    let (mut whole, mut warm) = (vec![[0.0; 2]; rounds], vec![[0.0; 2]; rounds]);
    let mut requests = [Vec::new(), Vec::new()];
    for round in 0..rounds {
        for which in [round % 2, 1 - round % 2] {
            let (program, messages) = programs[which];
            let backlog = bench.backlog(messages).await;
            let time = match program {
                Program::Pipeline => bench.pipeline(&backlog, messages, database).await,
                Program::BatchConsumer => whole_batches(bench.broker(&backlog).await, messages, database).await,
                Program::Replay => {
                    whole_batches(bench.broker(&backlog).await, messages, database).await;
                    whole_batches(bench.broker(&backlog).await, messages, database).await
                }
                Program::UncomparedBatches
                | Program::Singles
                | Program::UncomparedSingles
                | Program::KeyedBatches
                | Program::KeyedSingles => consume(program, bench.broker(&backlog).await, messages, database).await,
                Program::Loop => bench.sequential(&backlog, messages, database).await,
                Program::OrderedConsumer => in_order(bench.broker(&backlog).await, messages, database).await,
            };
            database.check_and_clear(messages).await;
            requests[which].extend(bench.requests().map(|count| f64::from(count) / f64::from(messages)));
            whole[round][which] = f64::from(messages) / time.as_secs_f64();
            warm[round][which] = warm_rate(&std::mem::take(&mut *WRITES.lock().unwrap()));
        }
    }
    report(&programs, &whole);
    if !matches!(programs[1].0, Program::Replay) {
        println!("without the first tenth:");
        report(&programs, &warm);
    }
    for ((program, _), requests) in programs
        .iter()
        .zip(requests)
        .filter(|(_, requests)| !requests.is_empty())
    {
        let [least, median, most] = spread(requests.into_iter());
        println!("{program:?} sends {median:.3} requests per message ({least:.3} to {most:.3})");
    }
}

fn warm_rate(writes: &[(Instant, u32)]) -> f64 {
    let warm = &writes[writes.len() / 10..];
    let messages: u32 = warm[1..].iter().map(|(_, count)| count).sum();
    f64::from(messages) / (warm[warm.len() - 1].0 - warm[0].0).as_secs_f64()
}

fn report(programs: &[(Program, u32)], rounds: &[[f64; 2]]) {
    for (which, (program, _)) in programs.iter().enumerate() {
        let [_, rate, _] = spread(rounds.iter().map(|rates| rates[which]));
        let [least, ratio, most] = spread(rounds.iter().map(|rates| rates[which] / rates[0]));
        println!(
            "{:<20} {rate:>8.0}/s {ratio:>6.2} ({least:.2} to {most:.2})",
            format!("{program:?}")
        );
    }
}

/// Returns the minimum, the median and the maximum.
fn spread(values: impl Iterator<Item = f64>) -> [f64; 3] {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    [0, values.len() / 2, values.len() - 1].map(|position| values[position])
}

/// Returns the peak memory of this process in KiB. Requires Linux.
fn peak_memory() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
    peak.trim_end_matches("kB").trim().parse().unwrap()
}

/// Returns a consumer that stops when it has committed or skipped all messages, and the time until then.
fn consumer<B: Broker>(
    broker: B,
    messages: u32,
    database: &Database,
) -> (Consumer<B, PostgresInbox>, oneshot::Receiver<Duration>) {
    let start = Instant::now();
    let consumer = Consumer::new(broker, database.inbox.clone());
    let (counts, messages) = (consumer.counts(), u64::from(messages));
    let (send_time, time) = oneshot::channel();
    let done = async move {
        let finished = || counts.get().processed + counts.get().skipped;
        while finished() < messages {
            // Look seldom at first, because the handwritten programs do not pay for this.
            let is_near = finished() > messages * 9 / 10;
            sleep(Duration::from_millis(if is_near { 1 } else { 20 })).await;
        }
        let _ = send_time.send(start.elapsed());
    };
    (consumer.until(done), time)
}

async fn whole_batches(broker: impl Broker, messages: u32, database: &Database) -> Duration {
    consume(Program::BatchConsumer, broker, messages, database).await
}

async fn consume(program: Program, broker: impl Broker, messages: u32, database: &Database) -> Duration {
    let (consumer, time) = consumer(broker, messages, database);
    let consumer = match program {
        Program::Singles | Program::UncomparedSingles | Program::KeyedSingles => consumer.concurrency(16),
        _ => consumer.batch(BATCH).concurrency(CONCURRENCY).prefetch(PREFETCH),
    };
    let consumer = match program {
        Program::UncomparedBatches | Program::UncomparedSingles => consumer.ignore_payloads(),
        _ => consumer,
    };
    let consumer = match program {
        Program::KeyedBatches | Program::KeyedSingles => consumer,
        _ => consumer.unordered(),
    };
    let run = consumer.run_batches(async |tx, messages| {
        write_effects(tx, messages.iter().map(|message| number(&message.payload)).collect()).await
    });
    run.await.unwrap();
    time.await.unwrap()
}

async fn in_order(broker: impl Broker, messages: u32, database: &Database) -> Duration {
    let (consumer, time) = consumer(broker, messages, database);
    let run = consumer.in_order_of_keys().concurrency(16).run(async |tx, message| {
        sleep(SLOW).await;
        write_effects(tx, vec![number(&message.payload)]).await
    });
    run.await.unwrap();
    time.await.unwrap()
}

pub struct Database {
    pool: PgPool,
    inbox: Inbox<PostgresInbox>,
}

impl Database {
    async fn connect(url: &str) -> Self {
        let pool = PgPoolOptions::new().max_connections(24).connect(url).await.unwrap();
        let create = sqlx::query("CREATE TABLE IF NOT EXISTS effects (n bigint)");
        create.execute(&pool).await.unwrap();
        let inbox = Inbox::new(PostgresInbox::new(pool.clone()), "billing").unwrap();
        inbox.setup().await.unwrap();
        Self { pool, inbox }
    }

    /// By hand: commits the records and the effects of a batch of ids and payloads.
    pub async fn write(&self, batch: &[(&[u8], &[u8])]) {
        const CLAIM: &str = "INSERT INTO inbox_events (event_id, consumer_group) SELECT unnest($1), 'billing'
                             ON CONFLICT DO NOTHING RETURNING event_id";
        let ids = batch.iter().map(|(id, _)| MessageId::from_bytes(id).unwrap().as_uuid());
        let ids: Vec<Uuid> = ids.collect();
        let mut sorted = ids.clone();
        sorted.sort_unstable();
        let mut tx = self.pool.begin().await.unwrap();
        let new = sqlx::query_scalar(CLAIM).bind(sorted).fetch_all(&mut *tx).await;
        let mut new: HashSet<Uuid> = new.unwrap().into_iter().collect();
        let new = batch.iter().zip(ids).filter(|(_, id)| new.remove(id));
        let numbers = new.map(|((_, payload), _)| number(payload)).collect();
        write_effects(&mut tx, numbers).await.unwrap();
        tx.commit().await.unwrap();
    }

    /// Like [`write`](Self::write), for one message with the slow handler.
    pub async fn write_slowly(&self, id: &[u8], payload: &[u8]) {
        sleep(SLOW).await;
        self.write(&[(id, payload)]).await;
    }

    async fn check_and_clear(&self, messages: u32) {
        let count = sqlx::query_scalar::<_, i64>("SELECT count(*) FROM effects");
        assert_eq!(count.fetch_one(&self.pool).await.unwrap(), i64::from(messages));
        let clear = sqlx::query("TRUNCATE effects, inbox_events, inbox_pending, inbox_checkpoints");
        clear.execute(&self.pool).await.unwrap();
    }
}

fn number(payload: &[u8]) -> i64 {
    std::str::from_utf8(payload).unwrap().parse().unwrap()
}

async fn write_effects(tx: &mut PgConnection, numbers: Vec<i64>) -> sqlx::Result<()> {
    let insert = sqlx::query("INSERT INTO effects SELECT unnest($1)").bind(numbers);
    let rows = insert.execute(tx).await?.rows_affected();
    WRITES.lock().unwrap().push((Instant::now(), rows.try_into().unwrap()));
    Ok(())
}
