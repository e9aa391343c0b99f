//! A consumer process. It runs one consumer per group of its service, through the library's public API.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::try_join_all;
use inbox::{BoxError, Broker, Checkpointing, Consumer, Inbox};
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use crate::arguments::{Arguments, Role, Store};
use crate::broker::{self, Client, Subscription};
use crate::handler::{Handler, key_of};
use crate::lasting::FreezeRequest;
use crate::ledger::{Ledger, Settings, inboxes, outboxes};
use crate::process::CRASH;
use crate::wait::insist;
use crate::workload::{BATCHES, Group, PROCESSES};
use crate::{failure_handler, jobs, journal, timers};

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
    let [shutdown, crash] = watch_input();
    let settings = Settings {
        process: process % PROCESSES,
        is_behind_pooler: matches!(arguments.store, Store::PostgresPooler),
        retention: arguments.retention(process / PROCESSES),
    };
    let shards = insist(async || S::open_shards(store_url, Some(settings)).await).await?;
    let client = insist(async || broker::connect(arguments.broker, broker_url).await).await?;
    let mut members = Vec::new();
    for group in arguments.groups() {
        if group.service() == process / PROCESSES {
            let member = Member {
                handler: Arc::new(Handler {
                    group,
                    process: settings.process,
                    tolerance: S::tolerance(settings),
                    outboxes: outboxes(&shards, group)?,
                    crash: crash.clone(),
                    freeze: FreezeRequest::beside(journal),
                }),
                inboxes: inboxes(&shards, group)?,
                retention: settings.retention,
                has_checkpoints: !arguments.no_checkpoints,
                has_failure_handler: arguments.failure_handlers,
                job_rate: (arguments.jobs && group.is_ordered()).then(|| arguments.rate.get()),
                shutdown: shutdown.clone(),
            };
            let span = tracing::info_span!("consumer", process, group = group.name());
            members.push(member.run(&*client).instrument(span).boxed_local());
        }
    }
    if Group::Timers.service() == process / PROCESSES {
        let span = tracing::info_span!("consumer", process, group = Group::Timers.name());
        members.push(
            timers::consume(shards[0].clone(), timers::period(arguments), shutdown)
                .instrument(span)
                .boxed_local(),
        );
    }
    let ended = try_join_all(members).await.map(drop);
    tracing::info!("process {process} ended: {ended:?}");
    ended
}

/// A line on standard input asks for a shutdown or a crash. The input closes when the test ends, even if it is killed.
fn watch_input() -> [CancellationToken; 2] {
    let requests = [CancellationToken::new(), CancellationToken::new()];
    let [shutdown, crash] = requests.clone();
    std::thread::spawn(move || {
        for line in std::io::stdin().lines().map_while(Result::ok) {
            if line == CRASH { &crash } else { &shutdown }.cancel();
        }
        std::process::exit(0);
    });
    requests
}

/// What one process does for one group.
struct Member<S> {
    handler: Arc<Handler<S>>,
    inboxes: Vec<Inbox<S>>,
    retention: Option<Duration>,
    has_checkpoints: bool,
    has_failure_handler: bool,
    /// The messages per second, if jobs write the effects.
    job_rate: Option<u32>,
    shutdown: CancellationToken,
}

impl<S: Ledger> Member<S> {
    async fn run(self, client: &dyn Client) -> Result<(), BoxError> {
        let Handler { group, process, .. } = *self.handler;
        let subscriptions = group.subscriptions();
        let name = subscriptions[process % subscriptions.len()];
        let mut tasks = vec![
            match insist(async || client.subscribe(group.topic(), name).await).await? {
                Subscription::JetStream(broker) => self.consume(broker).boxed_local(),
                Subscription::Kafka(broker) => self.consume(broker).boxed_local(),
                Subscription::RabbitMq(broker) => self.consume(broker).boxed_local(),
                Subscription::Sqs(broker) => self.consume(broker).boxed_local(),
            },
        ];
        for outbox in &self.handler.outboxes {
            let relay = outbox
                .relay(client.publisher()?)
                .batch(BATCHES[process])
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
            .batch(BATCHES[self.handler.process])
            .concurrency(3)
            .backoff(Duration::from_millis(20), Duration::from_millis(500))
            .until(self.shutdown.clone().cancelled_owned());
        if let Some(retention) = self.retention {
            consumer = consumer.retention(retention);
        }
        // No operator decides on messages in doubt, such as those that a restore loses on JetStream. Most other runs
        // backdate the records and the seal by a day, which looks like a partial restore and causes doubt too.
        consumer = consumer.checkpoints(if self.has_checkpoints {
            Checkpointing::RunInDoubt
        } else {
            Checkpointing::Off
        });
        if let count @ 2.. = self.inboxes.len() {
            consumer = consumer.sharded(self.inboxes.clone(), move |message| {
                usize::from(key_of(message)) % count
            });
        }
        if self.handler.group.is_ordered() {
            consumer = consumer.in_order_of(|message| key_of(message).to_string());
        } else {
            consumer = consumer.unordered();
        }
        if let Some(rate) = self.job_rate {
            let routes = jobs::routes(Arc::clone(&self.handler), self.inboxes.clone(), rate);
            return consumer.run_parallel(routes).await;
        }
        if self.has_failure_handler {
            let routes = failure_handler::routes(Arc::clone(&self.handler));
            return consumer.run_parallel(routes).await;
        }
        consumer
            .run(async |tx, message| self.handler.handle(tx, message).await)
            .await
    }
}
