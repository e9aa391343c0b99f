//! A consumer process. It runs one consumer per group, through the library's public API.

use std::time::Duration;

use inbox::{BoxError, Consumer, Error, Message};
use tokio::time::sleep;
use tracing::Instrument;

use crate::arguments::Role;
use crate::broker::Client;
use crate::journal;
use crate::ledger::{Ledger, inboxes};
use crate::wait::insist;
use crate::workload::{Behaviour, Event, Group, KEYS};

/// The batch size of each process.
pub(crate) const BATCHES: [usize; 3] = [1, 10, 3];

pub(crate) async fn run<S: Ledger>(role: &Role) -> Result<(), BoxError> {
    let Role::Consumer {
        process,
        store_url,
        broker_url,
        journal,
    } = role;
    journal::attach(journal)?;
    // The standard input closes when the test ends, even if it is killed.
    std::thread::spawn(|| {
        let _ = std::io::stdin().read_line(&mut String::new());
        std::process::exit(0);
    });
    let shards = insist(async || S::open_shards(store_url).await).await?;
    let client = insist(async || Client::connect(std::slice::from_ref(broker_url)).await).await?;
    let [ordered, racing] = Group::ALL.map(|group| {
        let span = tracing::info_span!("consumer", process, group = group.name());
        Box::pin(consume(&shards, &client, group, *process).instrument(span))
    });
    let ended = tokio::select! {
        ended = ordered => ended,
        ended = racing => ended,
    };
    tracing::error!("process {process} ended: {ended:?}");
    ended
}

async fn consume<S: Ledger>(shards: &[S], client: &Client, group: Group, process: usize) -> Result<(), BoxError> {
    let subscriptions = group.subscriptions();
    let broker = insist(async || client.subscribe(subscriptions[process % subscriptions.len()]).await).await?;
    let inboxes = inboxes(shards, group)?;
    let mut consumer = Consumer::new(broker, inboxes[0].clone())
        .batch(BATCHES[process])
        .concurrency(3)
        .backoff(Duration::from_millis(20), Duration::from_millis(500));
    if let count @ 2.. = inboxes.len() {
        consumer = consumer.sharded(inboxes, move |message| usize::from(key_of(message)) % count);
    }
    if group == Group::Ordered {
        // Later messages may overtake a dead letter, so there must be none.
        consumer = consumer
            .in_order_of(|message| key_of(message).to_string())
            .attempts(u32::MAX);
    }
    consumer
        .run(async |tx, message| handle::<S>(tx, group, message).await)
        .await?;
    Ok(())
}

fn event_of(message: &Message) -> Result<Event, BoxError> {
    std::str::from_utf8(&message.payload)?.parse()
}

fn key_of(message: &Message) -> u16 {
    event_of(message).map_or(0, |event| event.key)
}

async fn handle<S: Ledger>(tx: &mut S::Tx, group: Group, message: &Message) -> Result<(), BoxError> {
    let event = event_of(message)?;
    let behaviour = event.behaviour(group);
    let is_from_broker = message.token == 0;
    tracing::info!(
        ?behaviour,
        message.attempt,
        is_from_broker,
        "handling {}",
        message.original_id
    );
    if group == Group::Ordered {
        S::increment(tx, event.key).await?;
    }
    // The effect comes first, so that a failure has something to undo.
    S::append(tx, group, event).await?;
    // Gives faults a chance to hit an open transaction.
    sleep(Duration::from_millis(3)).await;
    match behaviour {
        Behaviour::FailsOnce if message.attempt <= 1 => Err("the first attempt fails".into()),
        Behaviour::Dies if is_from_broker => Err(Error::poison("this needs an operator").into()),
        Behaviour::Deadlocks => deadlock::<S>(tx, event).await,
        _ => Ok(()),
    }
}

async fn deadlock<S: Ledger>(tx: &mut S::Tx, event: Event) -> Result<(), BoxError> {
    let counters = if event.number % 2 == 0 {
        [KEYS, KEYS + 1]
    } else {
        [KEYS + 1, KEYS]
    };
    for counter in counters {
        if let Err(error) = S::increment(tx, counter).await {
            tracing::info!("lost a lock: {error}");
            // If the server has rolled back, another process can commit the same message in this time.
            sleep(Duration::from_millis(150)).await;
            // A careless handler ignores the error.
            return if event.luck % 2 == 0 { Err(error) } else { Ok(()) };
        }
        sleep(Duration::from_millis(15)).await;
    }
    Ok(())
}
