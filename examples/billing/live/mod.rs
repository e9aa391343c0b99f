//! Processes the messages of a broker. Only the [`Source`] differs between brokers.

mod dead_letters;
mod emit;
mod handler;
#[cfg(feature = "kafka")]
pub(crate) mod kafka;
#[cfg(feature = "nats")]
pub(crate) mod nats;
#[cfg(feature = "rabbitmq")]
pub(crate) mod rabbitmq;
mod source;
#[cfg(feature = "sqs")]
pub(crate) mod sqs;
mod stop;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::FutureExt;
use inbox::{Broker, Checkpointing, Consumer, ConsumerCounts, Inbox, Message, Outbox};

use self::handler::Billing;
use self::source::Source;
use crate::Result;
use crate::args::Args;
use crate::ledger::{Ledger, ORDER_CREATED, OldRecords, Payload, Tx};

pub(crate) async fn bill<L: Ledger>(
    source: impl Source,
    ledger: &L,
    inboxes: &[Inbox<L::Inbox>],
    args: &Args,
) -> Result<OldRecords> {
    let outboxes = match args.emit.as_deref() {
        Some(ORDER_CREATED) => return Err("each invoice would count as a new order; --emit another subject".into()),
        Some(_) => inboxes.iter().map(Outbox::new).collect::<Result<_, _>>()?,
        None => Vec::new(),
    };
    if args.retry {
        let all = inboxes.iter().chain(outboxes.iter().map(Outbox::inbox));
        println!("{} dead letters retried", dead_letters::retry(all).await?);
    }
    let billing = Billing::<L> {
        args,
        outboxes,
        shard_of: ledger.shard_of(),
        started: Arc::default(),
    };
    let work = Box::pin(async {
        let counts = consume_all(&source, inboxes, &billing).await?;
        print(&counts);
        if dead_letters::print(inboxes.iter()).await? > 0 {
            eprintln!("dead letters have no invoice; --retry retries them");
        }
        Ok(if args.retention.is_some() || counts.skipped > 0 {
            OldRecords::MayBePurged
        } else {
            OldRecords::Kept
        })
    });
    match &args.emit {
        Some(subject) => emit::relay_during(work, &billing.outboxes, source.publisher(subject).await?).await,
        None => work.await,
    }
}

fn print(counts: &ConsumerCounts) {
    println!(
        "{} processed, {} duplicates, {} failed attempts, {} dead letters",
        counts.processed, counts.duplicates, counts.failed, counts.dead
    );
    for (count, what) in [
        (counts.skipped, "skipped in a replay"),
        (counts.reread, "read again, because the database had lost them"),
        (counts.unchecked, "may be lost, and could not be read again"),
    ] {
        if count > 0 {
            println!("{count} {what}");
        }
    }
}

/// Consumes until Ctrl-C or, without `--follow`, until nothing is left.
async fn consume_all<L: Ledger>(
    source: &impl Source,
    inboxes: &[Inbox<L::Inbox>],
    billing: &Billing<'_, L>,
) -> Result<ConsumerCounts> {
    let interrupted = stop::interrupted().shared();
    let mut total = ConsumerCounts::default();
    loop {
        let counts = consume(source, inboxes, billing, interrupted.clone()).await?;
        total.processed += counts.processed;
        total.duplicates += counts.duplicates;
        total.failed += counts.failed;
        total.dead += counts.dead;
        total.skipped += counts.skipped;
        total.reread += counts.reread;
        total.unchecked += counts.unchecked;
        // Look again, because RabbitMQ counts prefetched messages only after their consumer has returned them.
        if interrupted.peek().is_some() || stop::is_done(source, inboxes).await {
            return Ok(total);
        }
    }
}

async fn consume<L: Ledger>(
    source: &impl Source,
    inboxes: &[Inbox<L::Inbox>],
    billing: &Billing<'_, L>,
    interrupted: impl Future<Output = ()> + Send + 'static,
) -> Result<ConsumerCounts> {
    let (args, shard_of) = (billing.args, Arc::clone(&billing.shard_of));
    let broker = source.subscribe().await?;
    let subscription = broker.log().map(|log| log.subscription());
    let caught_up = stop::caught_up(inboxes.to_vec(), subscription).await;
    let mut consumer = Consumer::new(broker, inboxes[0].clone())
        // A message that is not an order becomes a dead letter in the first shard.
        .sharded(inboxes.to_vec(), move |message| {
            serde_json::from_slice(&message.payload).map_or(0, |order: Payload| shard_of(&order.customer_id))
        })
        .shard_version(0)
        // Invoices are independent, so a dead letter need not stop the others with its Kafka key.
        .unordered()
        .batch(args.batch.map_or(100, usize::from))
        .concurrency(args.workers.get())
        // Short pauses, so that the example ends soon. The defaults suit most services.
        .backoff(Duration::from_millis(50), Duration::from_millis(200));
    if let Some(retention) = args.retention {
        consumer = consumer.retention(retention);
    }
    if args.run_in_doubt {
        consumer = consumer.checkpoints(Checkpointing::RunInDoubt);
    }

    let (counts, started, follow) = (consumer.counts(), Arc::clone(&billing.started), args.follow);
    let progress = move || (counts.get(), started.load(Ordering::Relaxed));
    let pause = Duration::from_millis(args.delay.saturating_add(200));
    let idle = stop::idle(source.clone(), inboxes.to_vec(), pause, progress);
    let idle = caught_up.then(|()| idle);
    let consumer = consumer.until(async move {
        tokio::select! {
            () = idle, if !follow => {}
            () = interrupted => {}
        }
    });
    Ok(consumer
        .run(async |tx: &mut Tx<L>, message: &Message| billing.handle(tx, message).await)
        .await?)
}
