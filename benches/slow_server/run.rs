//! [`Run`]: one measurement, with an inbox and a topic of its own.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use inbox::kafka::Kafka;
use inbox::{Consumer, Inbox, LiveCounts, NewMessage, Outbox, Transactions};
use inbox_benches::ledgers::{Ledger, Result, block_on};
use inbox_test_servers::{shared_kafka, unique_name};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::brake::Brake;
use crate::progress::{Progress, Watch};
use crate::traffic::{Destination, Orders, kafka_config, number, outgoing};

/// The number of consumers, of partitions, and of relays.
const PROCESSES: usize = 4;
const BATCH: usize = 10;

/// The messages in the outbox at the start.
const BACKLOG: u64 = 5_000;
/// The orders that wait in Kafka at any time.
const WAITING_ORDERS: u64 = 1_000;

const TICK: Duration = Duration::from_millis(20);
/// The time between two looks that cost the server work.
const LONG_TICK: Duration = Duration::from_millis(250);
/// For the steps before and after the measurement.
const TIME_LIMIT: Duration = Duration::from_secs(120);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    /// The consumers get their partitions, and the relays wait.
    Joining,
    Working,
    Over,
}

pub(crate) struct Run<'l, L: Ledger> {
    ledger: &'l L,
    /// The inbox of all consumers and relays, if they do not open their own.
    shared: Option<Inbox<L::Store>>,
    name: String,
    phase: watch::Sender<Phase>,
    consumers: [OnceLock<LiveCounts>; PROCESSES],
    destination: Arc<Destination>,
}

impl<'l, L: Ledger> Run<'l, L> {
    pub(crate) fn new(ledger: &'l L) -> Self {
        Self {
            ledger,
            shared: None,
            name: unique_name(),
            phase: watch::Sender::new(Phase::Joining),
            consumers: Default::default(),
            destination: Arc::default(),
        }
    }

    pub(crate) fn with_one_store(mut self) -> Result<Self> {
        self.shared = Some(block_on(self.inbox())?);
        Ok(self)
    }

    /// Returns the progress of consumers, relays and checkpoints during `time`. The brake works only then.
    pub(crate) fn measure(&self, time: Duration, brake: impl Fn() -> Result<Option<Brake>>) -> Result<[Progress; 3]> {
        block_on(self.prepare())?;
        std::thread::scope(|scope| {
            let mut threads = Vec::new();
            for counts in &self.consumers {
                threads.push(scope.spawn(|| block_on(self.consume(counts))));
                threads.push(scope.spawn(|| block_on(self.relay())));
            }
            let progress = block_on(self.direct(time, brake));
            self.phase.send_replace(Phase::Over);
            for thread in threads {
                thread.join().map_err(|_| "a consumer or a relay has panicked")??;
            }
            progress
        })
    }

    async fn inbox(&self) -> Result<Inbox<L::Store>> {
        if let Some(inbox) = &self.shared {
            return Ok(inbox.clone());
        }
        Ok(Inbox::new(self.ledger.open(&self.name).await?, "billing")?)
    }

    fn reached(&self, wanted: Phase) -> impl Future<Output = ()> + Send + 'static {
        let mut phase = self.phase.subscribe();
        async move { drop(phase.wait_for(|phase| *phase >= wanted).await) }
    }

    async fn prepare(&self) -> Result {
        shared_kafka().create_topic(&self.name, PROCESSES.try_into()?, &[]);
        let inbox = self.inbox().await?;
        inbox.setup().await?;
        self.ledger.create(inbox.store(), &self.name).await?;
        let backlog: Vec<NewMessage> = (0..BACKLOG).map(outgoing).collect::<Result<_>>()?;
        for batch in backlog.chunks(250) {
            let mut tx = inbox.store().begin().await?;
            Outbox::new(&inbox)?.send_batch(&mut tx, batch).await?;
            inbox.store().commit(tx).await?;
        }
        Ok(())
    }

    async fn consume(&self, counts: &OnceLock<LiveCounts>) -> Result {
        let (inbox, mut config) = (self.inbox().await?, kafka_config());
        // A member learns of a rebalance by its heartbeat.
        config.set("group.id", &self.name).set("heartbeat.interval.ms", "200");
        let outbox = Outbox::new(&inbox)?;
        let consumer = Consumer::new(Kafka::new(&config, &[&self.name])?, inbox);
        let consumer = consumer
            .in_order_of_keys()
            .batch(BATCH)
            .until(self.reached(Phase::Over));
        counts.get_or_init(|| consumer.counts());
        let run = consumer.run(async |tx, order| {
            outbox.send(tx, outgoing(number(&order.payload)?)?).await?;
            L::invoice(tx, &self.name).await
        });
        run.await?;
        Ok(())
    }

    async fn relay(&self) -> Result {
        let relay = Outbox::new(&self.inbox().await?)?.relay(Arc::clone(&self.destination));
        self.reached(Phase::Working).await;
        relay.until(self.reached(Phase::Over)).run().await?;
        Ok(())
    }

    /// Returns how many orders each consumer has processed.
    fn processed(&self) -> Vec<u64> {
        let counts = self.consumers.iter().map(OnceLock::get);
        counts.map(|counts| counts.map_or(0, |it| it.get().processed)).collect()
    }

    async fn direct(&self, time: Duration, brake: impl Fn() -> Result<Option<Brake>>) -> Result<[Progress; 3]> {
        let (inbox, mut orders) = (self.inbox().await?, Orders::new(&self.name, BACKLOG)?);
        let joined = timeout(TIME_LIMIT, self.join(&inbox, &mut orders)).await;
        let first_positions = joined.map_err(|_| "not all consumers have started")??;

        let brake = brake()?;
        self.phase.send_replace(Phase::Working);
        let watch = |name, values, backlog, interval| Watch {
            name,
            values,
            backlog,
            interval,
        };
        let consumers = watch("consumers", self.processed(), u64::MAX, TICK);
        // They count as one, because one of them can have all keys.
        let relays = watch("relays", vec![0], BACKLOG, TICK);
        let checkpoints = watch("checkpoints", first_positions, u64::MAX, LONG_TICK);
        let (produced, consumers, relays, checkpoints) = tokio::join!(
            self.produce(&mut orders, time),
            consumers.run(time, async || self.processed()),
            relays.run(time, async || vec![self.destination.count()]),
            // A look that fails shows no progress.
            checkpoints.run(time, async || Self::positions(&inbox).await.unwrap_or_default()),
        );
        drop(brake);
        produced?;
        let sent = BACKLOG + self.processed().iter().sum::<u64>();
        let left = sent.saturating_sub(self.destination.count());
        println!("  in {time:?}, the outbox has gone from {BACKLOG} messages to {left}");

        let verified = timeout(TIME_LIMIT, self.verify(&inbox, orders.sent())).await;
        let (published, all) = (self.destination.count(), BACKLOG + orders.sent());
        verified.map_err(|_| {
            format!("the work has not ended at full speed; {published} of {all} messages are published")
        })??;
        Ok([consumers, relays, checkpoints])
    }

    /// Returns the position of each partition's checkpoint.
    async fn positions(inbox: &Inbox<L::Store>) -> Result<Vec<u64>> {
        let mut checkpoints = inbox.checkpoints().await?;
        checkpoints.sort_by(|one, other| one.partition.cmp(&other.partition));
        Ok(checkpoints.iter().map(|checkpoint| checkpoint.next).collect())
    }

    /// Sends a few orders until each consumer works and each partition has a checkpoint. Returns their positions.
    async fn join(&self, inbox: &Inbox<L::Store>, orders: &mut Orders) -> Result<Vec<u64>> {
        loop {
            orders.fill_to(orders.sent() + 10).await?;
            sleep(LONG_TICK).await;
            let positions = Self::positions(inbox).await?;
            if positions.len() == PROCESSES && !self.processed().contains(&0) {
                return Ok(positions);
            }
        }
    }

    async fn produce(&self, orders: &mut Orders, time: Duration) -> Result {
        let began = Instant::now();
        while began.elapsed() < time {
            let processed: u64 = self.processed().iter().sum();
            orders.fill_to(processed + WAITING_ORDERS).await?;
            sleep(TICK).await;
        }
        Ok(())
    }

    /// Waits until the checkpoints are at the end and nothing is pending, and then checks the effects.
    async fn verify(&self, inbox: &Inbox<L::Store>, orders: u64) -> Result {
        while Self::positions(inbox).await?.iter().sum::<u64>() < orders {
            sleep(LONG_TICK).await;
        }
        // A count reads the whole backlog, so it would slow the relays.
        while self.destination.count() < BACKLOG + orders {
            sleep(TICK).await;
        }
        for group in [inbox, Outbox::new(inbox)?.inbox()] {
            while group.count_pending().await.map(|it| it.waiting + it.running)? > 0 {
                sleep(LONG_TICK).await;
            }
        }
        let mut tx = inbox.store().begin().await?;
        let invoices = L::effects(&mut tx, &self.name).await?;
        inbox.store().rollback(tx).await?;
        if invoices.unsigned_abs() != orders {
            return Err(format!("{orders} orders have {invoices} invoices").into());
        }
        self.destination.verify(BACKLOG + orders)
    }
}
