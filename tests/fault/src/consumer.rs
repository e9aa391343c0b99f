//! A consumer process. It runs one consumer per group of its service, through the library's public API.

use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::try_join_all;
use inbox::{BoxError, Broker, Consumer, Inbox, Outbox};
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use crate::arguments::{Arguments, Role};
use crate::broker::{self, Client, Subscription};
use crate::handler::{handle, key_of};
use crate::journal;
use crate::ledger::{Ledger, inboxes, outboxes};
use crate::wait::insist;
use crate::workload::{Group, PROCESSES};

/// The batch size of each process.
const BATCHES: [usize; PROCESSES] = [1, 10, 3];

/// Shorter than the longest freeze, so that two relays publish the same message.
const RELAY_LEASE: Duration = Duration::from_secs(3);

pub(crate) async fn run<S: Ledger>(arguments: &Arguments, role: &Role) -> Result<(), BoxError> {
    let Role::Consumer {
        process,
        store_url,
        broker_url,
        journal,
    } = role;
    journal::attach(journal)?;
    let shutdown = watch_input();
    let shards = insist(async || S::open_shards(store_url).await).await?;
    let client = insist(async || broker::connect(arguments.broker, broker_url).await).await?;
    let mut members = Vec::new();
    for group in arguments.groups() {
        if group.service() == process / PROCESSES {
            let member = Member {
                group,
                number: process % PROCESSES,
                inboxes: inboxes(&shards, group)?,
                outboxes: outboxes(&shards, group)?,
                shutdown: shutdown.clone(),
            };
            let span = tracing::info_span!("consumer", process, group = group.name());
            members.push(member.run(&*client).instrument(span));
        }
    }
    let ended = try_join_all(members).await.map(drop);
    tracing::info!("process {process} ended: {ended:?}");
    ended
}

/// A line on standard input asks for a shutdown. The input closes when the test ends, even if it is killed.
fn watch_input() -> CancellationToken {
    let shutdown = CancellationToken::new();
    let asked = shutdown.clone();
    std::thread::spawn(move || {
        std::io::stdin()
            .lines()
            .map_while(Result::ok)
            .for_each(|_| asked.cancel());
        std::process::exit(0);
    });
    shutdown
}

/// What one process does for one group.
struct Member<S> {
    group: Group,
    number: usize,
    inboxes: Vec<Inbox<S>>,
    outboxes: Vec<Outbox<S>>,
    shutdown: CancellationToken,
}

impl<S: Ledger> Member<S> {
    async fn run(self, client: &dyn Client) -> Result<(), BoxError> {
        let subscriptions = self.group.subscriptions();
        let name = subscriptions[self.number % subscriptions.len()];
        let mut tasks = vec![
            match insist(async || client.subscribe(self.group.topic(), name).await).await? {
                Subscription::JetStream(broker) => self.consume(broker).boxed_local(),
                Subscription::Kafka(broker) => self.consume(broker).boxed_local(),
                Subscription::RabbitMq(broker) => self.consume(broker).boxed_local(),
            },
        ];
        for outbox in &self.outboxes {
            let relay = outbox
                .relay(client.publisher()?)
                .batch(BATCHES[self.number])
                .lease(RELAY_LEASE);
            tasks.push(relay.until(self.shutdown.clone().cancelled_owned()).run().boxed_local());
        }
        try_join_all(tasks.into_iter().map(async |task| match task.await {
            Ok(_) if self.shutdown.is_cancelled() => Ok(()),
            ended => Err(format!("a consumer or relay has returned {ended:?}")),
        }))
        .await?;
        Ok(())
    }

    async fn consume(&self, broker: impl Broker) -> inbox::Result<inbox::ConsumerCounts> {
        let mut consumer = Consumer::new(broker, self.inboxes[0].clone())
            .batch(BATCHES[self.number])
            .concurrency(3)
            .backoff(Duration::from_millis(20), Duration::from_millis(500))
            .until(self.shutdown.clone().cancelled_owned());
        if let count @ 2.. = self.inboxes.len() {
            consumer = consumer.sharded(self.inboxes.clone(), move |message| {
                usize::from(key_of(message)) % count
            });
        }
        if self.group.is_ordered() {
            // Later messages may overtake a dead letter, so there must be none.
            consumer = consumer
                .in_order_of(|message| key_of(message).to_string())
                .attempts(u32::MAX);
        }
        consumer
            .run(async |tx, message| handle(tx, self.group, &self.outboxes, message).await)
            .await
    }
}
