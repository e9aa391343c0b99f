//! Lets 1, 4 and 8 consumers or relays work off the same messages from a store. The target is that eight need at most twice
//! the time of one. The benchmark fails if a message becomes a dead letter, or if an effect is missing or repeated.
//!
//! Each consumer and relay has its own thread and connections, as if it were a process.
//!
//! ```sh
//! export PATH=$PATH:$(scripts/program mongodb)
//! cargo bench --all-features --bench contention
//! MESSAGES=500 cargo bench --all-features --bench contention -- --store redis,mongodb --case one-row,workers
//! ```

use std::collections::HashSet;
use std::io::Write;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, PoisonError, mpsc};
use std::time::{Duration, Instant};

use clap::{Parser, ValueEnum};
use inbox::{
    Consumer, Inbox, LiveCounts, Message, MessageId, NewMessage, Outbox, Publisher, Transactions, async_trait,
};
use inbox_benches::ledgers::{Ledger, MySql, Postgres, Redis, Result, Sqlite, block_on};
use inbox_benches::measure::Ids;
use inbox_test_servers::{MongoDb, mysql_url, postgres_url, redis_url, unique_name};
use tokio::sync::watch;

const KEYS: u32 = 200;
const TARGET: f64 = 2.0;

/// Relays work in batches, so they get this many times the messages of consumers.
const MORE_FOR_RELAYS: u32 = 5;

/// A run fails if it takes longer.
const TIME_LIMIT: Duration = Duration::from_secs(120);

#[derive(Parser)]
struct Arguments {
    /// The stores to measure. The default is all.
    #[arg(long, value_delimiter = ',')]
    store: Vec<Store>,
    /// The cases to measure. The default is all.
    #[arg(long, value_delimiter = ',')]
    case: Vec<Case>,
    /// `cargo bench` passes this.
    #[arg(long, hide = true)]
    bench: bool,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Store {
    Postgres,
    Mysql,
    Sqlite,
    Redis,
    Mongodb,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Case {
    /// Each handler writes a row of its own.
    Consumers,
    /// The same, with 200 ordering keys.
    ConsumersWithKeys,
    /// All handlers change the same row.
    OneRow,
    /// The same, with the workers of one consumer.
    Workers,
    /// The broker confirms each message at once.
    Relays,
    /// The same, with 200 ordering keys.
    RelaysWithKeys,
}

impl Case {
    const fn has_relays(self) -> bool {
        matches!(self, Self::Relays | Self::RelaysWithKeys)
    }

    const fn has_keys(self) -> bool {
        matches!(self, Self::ConsumersWithKeys | Self::RelaysWithKeys)
    }
}

fn main() -> Result {
    let Arguments { store, case, .. } = Arguments::parse();
    let cases = chosen(&case);
    let messages = std::env::var("MESSAGES").ok().map(|text| text.parse()).transpose();
    let messages: Option<u32> = messages.map_err(|error| format!("MESSAGES must be a number: {error}"))?;
    let folder = tempfile::tempdir()?;
    for store in chosen(&store) {
        println!("{store:?}");
        // The defaults give each run about two seconds.
        match store {
            Store::Postgres => compare(&Postgres(postgres_url()), cases, messages.unwrap_or(2_000))?,
            Store::Mysql => compare(&MySql(mysql_url()), cases, messages.unwrap_or(1_500))?,
            Store::Sqlite => compare(&Sqlite(folder.path().into()), cases, messages.unwrap_or(4_000))?,
            Store::Redis => compare(&Redis(redis_url()), cases, messages.unwrap_or(5_000))?,
            Store::Mongodb => compare(&MongoDb::start(), cases, messages.unwrap_or(1_000))?,
        }
    }
    Ok(())
}

fn chosen<T: ValueEnum>(named: &[T]) -> &[T] {
    if named.is_empty() { T::value_variants() } else { named }
}

/// Prints a line for each case. The runs per message are those of the eight.
fn compare(ledger: &impl Ledger, cases: &[Case], messages: u32) -> Result {
    for &case in cases {
        let messages = messages * if case.has_relays() { MORE_FOR_RELAYS } else { 1 };
        print!("  {:<18}{messages:>6} messages", format!("{case:?}"));
        let (mut seconds, mut runs) = (Vec::new(), 0);
        for rivals in [1, 4, 8] {
            let (processes, workers) = if case == Case::Workers {
                (1, rivals)
            } else {
                (rivals, 1)
            };
            let run = Run {
                ledger,
                name: unique_name(),
                case,
                messages,
                workers,
                runs: AtomicU32::new(0),
                published: Arc::default(),
            };
            let time = run.measure(processes)?.as_secs_f64();
            print!("   {rivals}: {time:>6.2} s");
            std::io::stdout().flush()?;
            seconds.push(time);
            runs = run.runs.into_inner();
        }
        let ratio = seconds[2] / seconds[0];
        let verdict = if ratio <= TARGET { "" } else { ", above the target" };
        let each = f64::from(runs) / f64::from(messages);
        println!("   {each:.2} runs per message   ratio {ratio:.2}{verdict}");
    }
    Ok(())
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Connecting,
    Working,
    Over,
}

/// One measurement, in an inbox of its own.
struct Run<'l, L> {
    ledger: &'l L,
    name: String,
    case: Case,
    messages: u32,
    /// The concurrency of each consumer.
    workers: usize,
    /// How often handlers have run, or relays have published a message.
    runs: AtomicU32,
    published: Arc<Published>,
}

impl<L: Ledger> Run<'_, L> {
    /// Returns the time from the common start of the processes until the last message is finished.
    fn measure(&self, processes: usize) -> Result<Duration> {
        block_on(self.fill())?;
        let phase = watch::Sender::new(Phase::Connecting);
        let time = std::thread::scope(|scope| {
            let (ready, counts) = mpsc::channel();
            let start = |ready| {
                let phase = &phase;
                scope.spawn(move || block_on(self.work(ready, phase)))
            };
            let threads: Vec<_> = vec![ready; processes].into_iter().map(start).collect();
            let counts: Vec<LiveCounts> = counts.iter().collect();
            let finished = || counts.iter().map(LiveCounts::get).map(|it| it.processed + it.dead);

            let began = Instant::now();
            phase.send_replace(Phase::Working);
            while finished().sum::<u64>() < u64::from(self.messages)
                && began.elapsed() < TIME_LIMIT
                && !threads.iter().any(std::thread::ScopedJoinHandle::is_finished)
            {
                std::thread::sleep(Duration::from_millis(5));
            }
            let time = began.elapsed();
            phase.send_replace(Phase::Over);
            for thread in threads {
                thread.join().map_err(|_| "a consumer has panicked")??;
            }
            Result::Ok(time)
        })?;
        block_on(self.verify(time))?;
        Ok(time)
    }

    async fn inbox(&self) -> Result<Inbox<L::Store>> {
        Ok(Inbox::new(self.ledger.open(&self.name).await?, "bench")?)
    }

    async fn fill(&self) -> Result {
        let inbox = self.inbox().await?;
        inbox.setup().await?;
        self.ledger.create(inbox.store(), &self.name).await?;
        let mut ids = Ids::default();
        let message = |number| {
            let mut message = NewMessage::from(Message::new(ids.next(), [0; 100])).subject("orders");
            message.ordering_key = self.case.has_keys().then(|| format!("key-{}", number % KEYS));
            message
        };
        let messages: Vec<NewMessage> = (0..self.messages).map(message).collect();
        let outbox = Outbox::new(&inbox)?;
        for batch in messages.chunks(250) {
            let mut tx = inbox.store().begin().await?;
            if self.case.has_relays() {
                outbox.send_batch(&mut tx, batch).await?;
            } else {
                inbox.enqueue_batch(&mut tx, batch).await?;
            }
            inbox.store().commit(tx).await?;
        }
        Ok(())
    }

    /// Connects, passes its counts to `ready`, and runs a consumer or a relay during [`Phase::Working`].
    async fn work(&self, ready: mpsc::Sender<LiveCounts>, phase: &watch::Sender<Phase>) -> Result {
        let end_of = |current: fn(&Phase) -> bool| {
            let mut phase = phase.subscribe();
            async move { drop(phase.wait_for(|phase| !current(phase)).await) }
        };
        let start = async move |counts| {
            let sent = ready.send(counts);
            drop(ready);
            end_of(|phase| *phase == Phase::Connecting).await;
            sent
        };
        let (inbox, over) = (self.inbox().await?, end_of(|phase| *phase != Phase::Over));
        if self.case.has_relays() {
            let relay = Outbox::new(&inbox)?.relay(Arc::clone(&self.published)).until(over);
            start(relay.counts()).await?;
            let published = u32::try_from(relay.run().await?.processed)?;
            self.runs.fetch_add(published, Ordering::Relaxed);
            return Ok(());
        }
        // With a single attempt, a message dies as soon as contention costs it one.
        let consumer = Consumer::from_store(inbox).attempts(1).concurrency(self.workers);
        start(consumer.counts()).await?;
        let run = consumer.until(over).run(async |tx, _| {
            self.runs.fetch_add(1, Ordering::Relaxed);
            match self.case {
                Case::OneRow | Case::Workers => L::count(tx, &self.name).await,
                _ => L::invoice(tx, &self.name).await,
            }
        });
        run.await?;
        Ok(())
    }

    async fn verify(&self, time: Duration) -> Result {
        let inbox = self.inbox().await?;
        let (effects, pending) = if self.case.has_relays() {
            let published = self.published.0.lock().unwrap_or_else(PoisonError::into_inner).len();
            let pending = Outbox::new(&inbox)?.inbox().count_pending().await?;
            (i64::try_from(published)?, pending)
        } else {
            let mut tx = inbox.store().begin().await?;
            let effects = L::effects(&mut tx, &self.name).await?;
            inbox.store().rollback(tx).await?;
            (effects, inbox.count_pending().await?)
        };
        let (messages, dead, left) = (self.messages, pending.dead, pending.waiting + pending.running);
        if effects == i64::from(messages) && dead + left == 0 {
            return Ok(());
        }
        let text =
            format!("after {time:.1?}, {messages} messages have {effects} effects; {dead} are dead, {left} left");
        Err(text.into())
    }
}

/// The ids that relays have published.
#[derive(Default)]
struct Published(Mutex<HashSet<MessageId>>);

#[async_trait]
impl Publisher for Published {
    async fn publish(&self, messages: &[&Message]) -> Vec<inbox::Result<()>> {
        let mut ids = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        ids.extend(messages.iter().map(|message| message.id));
        vec![Ok(()); messages.len()]
    }
}
