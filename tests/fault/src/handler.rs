//! The handler of all groups.

use std::time::Duration;

use inbox::{BoxError, Error, Message, Outbox};
use tokio::time::sleep;

use crate::ledger::Ledger;
use crate::workload::{Behaviour, Event, Group, KEYS, Topic, id_of};

fn event_of(message: &Message) -> Result<Event, BoxError> {
    std::str::from_utf8(&message.payload)?.parse()
}

pub(crate) fn key_of(message: &Message) -> u16 {
    event_of(message).map_or(0, |event| event.key)
}

/// Writes the effect of a message. With outboxes, one per shard, it also sends an invoice.
pub(crate) async fn handle<S: Ledger>(
    tx: &mut S::Tx,
    group: Group,
    outboxes: &[Outbox<S>],
    message: &Message,
) -> Result<(), BoxError> {
    let mut event = event_of(message)?;
    let behaviour = event.behaviour(group);
    let is_from_broker = message.token == 0;
    tracing::info!(
        ?behaviour,
        message.attempt,
        is_from_broker,
        "handling {}",
        id_of(event.number)
    );
    if group.is_ordered() {
        S::increment(tx, event.key).await?;
    }
    if let Some(shard) = usize::from(event.key).checked_rem(outboxes.len()) {
        event.invoice = fastrand::i64(1..);
        let invoice = outboxes[shard].follow_up(message, Topic::Invoices.name(), event.to_string());
        tracing::info!(event.invoice, id = %invoice.message.id, "sending the invoice for {}", id_of(event.number));
        outboxes[shard]
            .send(tx, invoice.ordering_key(event.key.to_string()))
            .await?;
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
