//! [`Process`]: the real consumer, and the real relays beside it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::TryFutureExt;
use futures_util::future::{try_join, try_join_all};
use inbox_consumer::{Checkpointing, Consumer, ConsumerCounts, Outbox, Publisher};
use inbox_core::{BoxError, Error, Inbox, Message, Result, async_trait};
use tokio::task::JoinHandle;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::broker::{Client, Entry};
use crate::database::{Database, GROUP, Tx};
use crate::network::Network;
use crate::setting::{Handlers, Random, SECOND, Setting};
use crate::truth::{Effect, Service, Truth};

/// All that a process is started with.
pub struct Program {
    pub setting: Setting,
    pub service: Service,
    pub checkpointing: Checkpointing,
    pub databases: Vec<Database>,
    /// Each message belongs this many shards further than at first.
    pub shard_shift: usize,
    pub broker: Client,
    pub network: Network,
    pub random: Random,
    pub truth: Truth,
    /// Set once no handler makes a dead letter any more.
    pub is_repaired: Arc<AtomicBool>,
}

pub struct Process {
    pub service: Service,
    pub checkpointing: Checkpointing,
    broker: Client,
    task: JoinHandle<Result<()>>,
    stop: CancellationToken,
}

/// The messages of an ordering key share their partition and their shard.
pub const fn shard_of(order: usize, shift: usize, shards: usize) -> usize {
    (order % 2 + shift) % shards
}

pub const fn is_poison(order: usize) -> bool {
    order % 17 == 5
}

impl Process {
    pub fn start(program: Program) -> Self {
        let stop = CancellationToken::new();
        Self {
            service: program.service,
            checkpointing: program.checkpointing,
            broker: program.broker.clone(),
            task: tokio::spawn(Arc::new(program).run(stop.clone(), |consumer| consumer).map_ok(drop)),
            stop,
        }
    }

    pub fn has_ended(&self) -> bool {
        self.task.is_finished()
    }

    pub async fn stop(self) -> Result<()> {
        self.stop.cancel();
        let result = self.task.await.unwrap();
        self.broker.crash();
        result
    }

    pub async fn crash(self) -> Result<()> {
        self.task.abort();
        self.broker.crash();
        match self.task.await {
            Err(error) if error.is_cancelled() => Ok(()),
            ended => ended.unwrap(),
        }
    }
}

impl Program {
    /// A scripted test can `adjust` the options of the consumer.
    pub async fn run(
        self: Arc<Self>,
        stop: CancellationToken,
        adjust: impl FnOnce(Consumer<Client, Database>) -> Consumer<Client, Database>,
    ) -> Result<ConsumerCounts> {
        let has_checkpoints = self.checkpointing != Checkpointing::Off;
        let inbox = |database: &Database| Inbox::new(database.connect(&self.network, has_checkpoints), GROUP);
        let inboxes = self.databases.iter().map(inbox).collect::<Result<Vec<_>>>()?;
        let outboxes = inboxes.iter().map(Outbox::new).collect::<Result<Vec<_>>>()?;
        let (setting, shift, shards) = (self.setting, self.shard_shift, inboxes.len());
        let shard = move |message: &Message| shard_of(Entry::numbers_of(message)[1], shift, shards);

        let mut consumer = Consumer::new(self.broker.clone(), inboxes[0].clone())
            .sharded(inboxes, shard)
            .checkpoints(self.checkpointing)
            // Each copy of a message has its own serial in its payload.
            .ignore_payloads()
            .batch(self.random.pick(&[1, 4, 10]))
            .concurrency(1 + self.random.below(3))
            .attempts(1_000)
            .backoff(SECOND / 10, SECOND)
            .poll_interval(2 * SECOND)
            .until(stop.clone().cancelled_owned());
        if let Some(version) = setting.shard_version {
            consumer = consumer.shard_version(version);
        }
        if let Some(retention) = setting.retention {
            consumer = consumer.retention(retention);
        }
        if setting.is_ordered {
            consumer = consumer.in_order_of(|message| {
                let [_, order, partition] = Entry::numbers_of(message);
                format!("{partition}/{}", order % 2)
            });
        }
        let relay = |outbox: &Outbox<Database>| {
            let relay = outbox.relay(Sink(Arc::clone(&self))).poll_interval(2 * SECOND);
            relay.until(stop.clone().cancelled_owned()).run()
        };
        let relays = try_join_all(
            outboxes
                .iter()
                .filter(|_| setting.has_outbox)
                .map(relay)
                .collect::<Vec<_>>(),
        );
        let state = Arc::new((Arc::clone(&self), outboxes.clone()));
        let handler = async move |tx: &mut Tx, message: &Message| {
            let (program, outboxes) = &*state;
            // A shard keeps its number when others are added or removed.
            let index = program.databases.iter().position(|one| one.place.1 == tx.shard);
            program.handle(tx, message, &outboxes[index.unwrap()]).await
        };
        let (counts, _) = try_join(adjust(consumer).run(handler), relays).await?;
        Ok(counts)
    }

    async fn handle(&self, tx: &mut Tx, message: &Message, outbox: &Outbox<Database>) -> Result<(), BoxError> {
        let [serial, order, _] = Entry::numbers_of(message);
        let run = self.truth.lock().next_run();
        tx.effects.push(Effect {
            id: message.id,
            serial,
            run,
            is_reread: message.is_reread(),
        });
        if self.setting.has_outbox {
            let invoice = outbox.follow_up_as(message, "invoice", run.to_string());
            outbox.send(tx, invoice.subject("invoices")).await?;
        }
        if self.setting.handlers == Handlers::Reliable {
            return Ok(());
        }
        sleep(self.random.millis(self.random.pick(&[5, 5, 5, 50, 50, 1_500])) + Duration::from_millis(1)).await;
        if is_poison(order) && !self.is_repaired.load(Ordering::Relaxed) {
            return Err(Error::poison("simulation: a bad order").into());
        }
        if order % 5 == 0 && message.attempt == 1 {
            return Err("simulation: a first attempt".into());
        }
        Ok(())
    }
}

/// The broker of the outbox.
struct Sink(Arc<Program>);

#[async_trait]
impl Publisher for Sink {
    async fn publish(&self, messages: &[&Message]) -> Vec<Result<()>> {
        let Program { network, truth, .. } = &*self.0;
        let published = async {
            network.carry().await?;
            for message in messages {
                truth
                    .lock()
                    .relayed(std::str::from_utf8(&message.payload).unwrap().parse().unwrap());
            }
            network.carry().await
        };
        vec![published.await; messages.len()]
    }
}
