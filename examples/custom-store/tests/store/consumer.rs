//! A consumer with retries, a dead letter and an outbox runs on the store.

use std::time::Duration;

use custom_store::{Redb, RedbTx};
use inbox_consumer::{Consumer, MemoryBroker, Outbox};
use inbox_core::{BoxError, Inbox, MemoryInbox, MemoryTx, Message, MessageId, PendingState};
use inbox_key_value::{KeyValueInbox, KeyValueTx};
use redb::{ReadableTable, TableDefinition};

/// How many times each effect was written.
const EFFECTS: TableDefinition<&str, u64> = TableDefinition::new("effects");

const MOMENT: Duration = Duration::from_millis(10);

#[tokio::test(flavor = "multi_thread")]
async fn consumer_retries_and_sends_each_event_once() -> Result<(), BoxError> {
    let folder = tempfile::tempdir()?;
    let inbox = Inbox::new(KeyValueInbox::new(Redb::open(folder.path().join("inbox"))?), "billing")?;
    inbox.setup().await?;
    let outbox = Outbox::new(&inbox)?;
    let (orders, events) = (MemoryBroker::new(), MemoryBroker::new());
    for order in ["flaky", "broken", "fine", "flaky", "fine"] {
        orders.publish("orders", order, "");
    }

    // Each attempt writes its effect and sends its event before it fails, so both must be rolled back.
    let handler = async |tx: &mut KeyValueTx<RedbTx>, order: &Message| -> Result<(), BoxError> {
        let name = order.original_id.as_str();
        write_effect(tx, name)?;
        // Each attempt has another id, so that an event of a failed one would not be hidden as a duplicate.
        let text = format!("{name}, attempt {}", order.attempt);
        let event = outbox.follow_up_as(order, &text, text.clone());
        outbox.send(tx, event.subject("invoices")).await?;
        match (name, order.attempt) {
            ("broken", _) | ("flaky", 1 | 2) => Err("it failed".into()),
            _ => Ok(()),
        }
    };
    let consumer = Consumer::new(orders.clone(), inbox.clone())
        .attempts(3)
        .backoff(MOMENT, MOMENT)
        .in_order_of(|_| "one customer".into())
        .dead_letters_release_keys()
        .until(finished(orders, inbox.clone()));
    consumer.run(handler).await?;

    let written = inbox.store().database().db.begin_read()?.open_table(EFFECTS)?;
    for (order, effects) in [("flaky", 1), ("broken", 0), ("fine", 1)] {
        assert_eq!(written.get(order)?.map_or(0, |count| count.value()), effects, "{order}");
    }
    let dead = inbox.find_pending(MessageId::new("broken")?).await?;
    let dead = dead.ok_or("no dead letter")?;
    assert_eq!((dead.state, dead.message.attempt), (PendingState::Dead, 3));

    let relay = outbox.relay(events.clone());
    relay.until(async move { drop(outbox.drained().await) }).run().await?;
    assert_eq!(payloads(&events).await?, ["fine, attempt 1", "flaky, attempt 3"]);
    Ok(())
}

fn write_effect(tx: &RedbTx, name: &str) -> Result<(), redb::Error> {
    let mut effects = tx.open_table(EFFECTS)?;
    let count = effects.get(name)?.map_or(0, |count| count.value());
    effects.insert(name, count + 1)?;
    Ok(())
}

/// Waits until neither the broker nor the store has work left.
async fn finished(orders: MemoryBroker, inbox: Inbox<KeyValueInbox<Redb>>) {
    orders.drained().await;
    while inbox
        .count_pending()
        .await
        .is_ok_and(|left| left.waiting + left.running > 0)
    {
        tokio::time::sleep(MOMENT).await;
    }
}

/// Returns what was published, sorted.
async fn payloads(events: &MemoryBroker) -> Result<Vec<String>, BoxError> {
    let inbox = Inbox::new(MemoryInbox::with_state(Vec::new()), "shipping")?;
    let broker = events.clone();
    let consumer = Consumer::new(events.clone(), inbox.clone()).until(async move { broker.drained().await });
    let collect = async |tx: &mut MemoryTx<Vec<String>>, event: &Message| {
        let payload = String::from_utf8(event.payload.clone())?;
        tx.apply(|payloads| payloads.push(payload));
        Ok::<_, BoxError>(())
    };
    assert_eq!(consumer.run(collect).await?.duplicates, 0);
    let mut payloads = inbox.store().state(Vec::clone);
    payloads.sort();
    Ok(payloads)
}
