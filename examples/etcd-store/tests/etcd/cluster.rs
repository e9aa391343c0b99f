//! A consumer gives each effect once, while one node of three after the other is killed.

use std::time::Duration;

use etcd_store::{Etcd, EtcdTx};
use inbox_consumer::{Consumer, LiveCounts, MemoryBroker};
use inbox_core::{BoxError, Checkpoints, Inbox, Message, MessageId, Pending, Result, Timer, Upkeep};
use inbox_key_value::{KeyValue, KeyValueInbox, KeyValueTx, Scan};
use inbox_test_servers::EtcdNode;
use tokio::task::block_in_place;
use tokio::time::{sleep, timeout};

type Shop = Inbox<KeyValueInbox<Etcd>>;

/// Each sets a timer.
const ORDERS: u64 = 1_000;
const CUSTOMERS: u64 = 20;
const OLD_RECORDS: u64 = 500;
const KILLS: u64 = 9;
const MOMENT: Duration = Duration::from_millis(100);
const HOUR: Duration = Duration::from_hours(1);

#[tokio::test(flavor = "multi_thread")]
async fn each_effect_happens_once_while_nodes_are_killed() -> Result<(), BoxError> {
    let mut nodes = EtcdNode::cluster::<3>();
    let endpoints = nodes.each_ref().map(|node| node.address().to_string());
    let inbox = Inbox::new(KeyValueInbox::new(Etcd::connect(&endpoints, "shop/").await?), "billing")?;
    patiently(|| inbox.setup()).await;
    let old = old_records(&inbox).await?;

    let broker = MemoryBroker::new();
    let consumer = Consumer::new(broker.clone(), inbox.clone())
        .batch(40)
        .concurrency(4)
        .attempts(100)
        .backoff(MOMENT, MOMENT)
        .in_order_of(|order| customer_of(order).to_string());
    let (counts, shop) = (consumer.counts(), inbox.clone());
    let story = tokio::spawn(async move {
        for kill in 0..KILLS {
            // Each order comes twice.
            let orders = kill * ORDERS / KILLS..(kill + 1) * ORDERS / KILLS;
            for order in orders.clone().chain(orders) {
                broker.publish("orders", &format!("order-{order}"), order.to_string());
            }
            let purge = patiently(|| shop.purge(HOUR));
            tokio::join!(purge, kill_during_work(&mut nodes[0], &counts));
            nodes.rotate_left(1);
        }
        broker.drained().await;
        while !patiently(|| is_finished(&shop)).await {
            sleep(5 * MOMENT).await;
        }
        nodes
    });
    let _nodes = tokio::select! {
        nodes = timeout(Duration::from_mins(30), story) => nodes??,
        ended = consumer.run(async |tx, message| handle(&inbox, tx, message).await) => panic!("{ended:?}"),
    };

    let left = patiently(|| inbox.store().list_pending(inbox.group(), None, None, 10_000)).await;
    let timers = patiently(|| inbox.timers(usize::MAX, usize::MAX)).await;
    assert!(
        left.is_empty() && timers.is_empty(),
        "unfinished: {left:#?} {timers:#?}"
    );
    for customer in 0..CUSTOMERS {
        let expected: Vec<u64> = (0..ORDERS).filter(|order| order % CUSTOMERS == customer).collect();
        assert_eq!(patiently(|| effects(&inbox, "orders", customer)).await, expected);
        let mut reminders = patiently(|| effects(&inbox, "reminders", customer)).await;
        reminders.sort_unstable();
        assert_eq!(reminders, expected);
    }
    for id in old {
        assert!(patiently(|| inbox.find(id)).await.is_none());
    }
    let records = patiently(|| inbox.store().count_records(inbox.group())).await;
    assert_eq!(records.total, 2 * ORDERS);
    Ok(())
}

/// Appends the order's number to a list of its customer. Some first attempts fail after that.
async fn handle(inbox: &Shop, tx: &mut KeyValueTx<EtcdTx>, message: &Message) -> Result<(), BoxError> {
    let (number, key) = (
        number_of(message),
        format!("{}/{}", message.subject, customer_of(message)),
    );
    let mut list = inbox
        .store()
        .database()
        .lock(tx, key.as_bytes())
        .await?
        .unwrap_or_default();
    list.extend(number.to_be_bytes());
    tx.put(key, list);
    if message.subject == "orders" {
        let timer = Timer::new(format!("remind-{number}"), number.to_string())?.subject("reminders");
        let timer = timer.ordering_key(customer_of(message).to_string()).after(10 * MOMENT);
        inbox.set_timer(tx, timer).await?;
    }
    if number % 13 == 1 && message.attempt == 1 {
        return Err("the first attempt fails".into());
    }
    Ok(())
}

fn number_of(message: &Message) -> u64 {
    String::from_utf8_lossy(&message.payload).parse().unwrap()
}

fn customer_of(message: &Message) -> u64 {
    number_of(message) % CUSTOMERS
}

async fn old_records(inbox: &Shop) -> Result<Vec<MessageId>> {
    let ids: Vec<_> = (0..OLD_RECORDS)
        .map(|number| MessageId::new(format!("old-{number}")))
        .collect::<Result<_>>()?;
    for outcome in inbox
        .process_batch(&ids, |id| *id, async |_, _| Result::<()>::Ok(()))
        .await
    {
        assert!(outcome?.may_acknowledge());
    }
    for &id in &ids {
        let at = inbox.find(id).await?.and_then(|record| record.processed_at).unwrap();
        inbox.store().redate_record(&inbox.key(id), at, at - 2 * HOUR).await?;
    }
    Ok(ids)
}

/// The consumer must also advance while the node is down.
async fn kill_during_work(node: &mut EtcdNode, counts: &LiveCounts) {
    let before = counts.get().processed;
    let processed = |more| async move {
        while counts.get().processed < before + more {
            sleep(MOMENT / 10).await;
        }
    };
    processed(20).await;
    block_in_place(|| node.kill());
    processed(120).await;
    block_in_place(|| node.start_again());
}

async fn is_finished(inbox: &Shop) -> Result<bool> {
    let is_idle = || async { inbox.count_pending().await.map(|left| left.waiting + left.running == 0) };
    // Orders become timers, and these become messages. Nothing moves back, so three reads in this order miss nothing.
    Ok(is_idle().await? && inbox.timers(1, 10_000).await?.is_empty() && is_idle().await?)
}

async fn effects(inbox: &Shop, subject: &str, customer: u64) -> Result<Vec<u64>> {
    let keys = format!("{subject}/{customer}").into_bytes()..format!("{subject}/{customer}\0").into_bytes();
    let (_, list) = inbox
        .store()
        .database()
        .scan(Scan::new(keys, 1))
        .await?
        .pop()
        .unwrap_or_default();
    Ok(list
        .chunks(8)
        .map(|bytes| u64::from_be_bytes(bytes.try_into().unwrap()))
        .collect())
}

async fn patiently<T, F: Future<Output = Result<T>>>(call: impl Fn() -> F) -> T {
    loop {
        match call().await {
            Err(error) if error.is_retryable() => sleep(MOMENT).await,
            answer => return answer.unwrap(),
        }
    }
}
