//! Consumers that process numbered messages while a test disturbs the servers.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use inbox_core::{BoxError, Delivery, Inbox, Message, PendingMessage, PendingState, Result, Transactions};
use inbox_redis::redis::cmd;
use inbox_redis::{RedisInbox, Shards};
use inbox_test_support::OneMessage;
use tokio::task::JoinSet;

use crate::{id, patiently, query};

/// Even messages are delivered twice at about the same time. Odd ones only once, so that nothing hides their loss. Every
/// fifth is parked before it is processed.
pub(crate) struct Load {
    shards: Shards,
    progress: Arc<Progress>,
    consumers: JoinSet<()>,
}

#[derive(Default)]
struct Progress {
    deliveries: AtomicUsize,
    is_stopped: AtomicBool,
}

impl Load {
    pub(crate) async fn start(shards: &Shards) -> Self {
        let progress = Arc::<Progress>::default();
        let consumers = (0..4).map(|_| consume(shards.clone(), Arc::clone(&progress))).collect();
        let mut load = Self {
            shards: shards.clone(),
            progress,
            consumers,
        };
        load.advance().await;
        load
    }

    /// Waits until many more deliveries are acknowledged.
    pub(crate) async fn advance(&mut self) {
        let goal = self.progress.deliveries.load(Ordering::Relaxed) + 300;
        while self.progress.deliveries.load(Ordering::Relaxed) < goal {
            assert!(self.consumers.try_join_next().is_none(), "a consumer has failed");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Stops the consumers, and checks that each message has one effect and a record.
    pub(crate) async fn finish(mut self) {
        self.advance().await;
        self.progress.is_stopped.store(true, Ordering::Relaxed);
        self.consumers.join_all().await;
        let last = message_of(self.progress.deliveries.load(Ordering::Relaxed) - 1);
        let mut effects: Vec<usize> = Vec::new();
        for store in self.shards.stores() {
            let inbox = inbox(store);
            while !patiently(|| inbox.list_pending(None, None, 1)).await.is_empty() {
                patiently(|| process_due(&inbox)).await;
            }
            let numbers: Vec<usize> = query(store, cmd("LRANGE").arg((store.tagged("effects"), 0, -1))).await;
            let records: Vec<_> = numbers
                .iter()
                .map(|number| store.key(inbox.group(), id(&number.to_string())))
                .collect();
            assert_eq!(query::<usize>(store, cmd("EXISTS").arg(records)).await, numbers.len());
            effects.extend(numbers);
        }
        effects.sort_unstable();
        assert!(
            effects.iter().copied().eq(0..=last),
            "{} effects of the messages 0 to {last}",
            effects.len()
        );
    }
}

const fn message_of(delivery: usize) -> usize {
    delivery * 2 / 3
}

fn inbox(store: &RedisInbox) -> Inbox<RedisInbox> {
    Inbox::new(store.clone(), "group").unwrap()
}

async fn consume(shards: Shards, progress: Arc<Progress>) {
    while !progress.is_stopped.load(Ordering::Relaxed) {
        let number = message_of(progress.deliveries.fetch_add(1, Ordering::Relaxed));
        let name = number.to_string();
        let inbox = inbox(shards.store_of(&name));
        if number.is_multiple_of(5) {
            patiently(|| process_due(&inbox)).await;
            patiently(|| park(&inbox, &name)).await;
        } else {
            patiently(|| process(&inbox, id(&name).into(), name.clone().into())).await;
        }
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

async fn process(inbox: &Inbox<RedisInbox>, delivery: Delivery, effect: Vec<u8>) -> Result<()> {
    let outcome = inbox.process(delivery, async move |tx| {
        let effects = tx.tagged("effects");
        tx.pipe().rpush(effects, effect);
        Ok::<_, BoxError>(())
    });
    outcome.await.map(drop)
}

async fn park(inbox: &Inbox<RedisInbox>, name: &str) -> Result<()> {
    let mut tx = inbox.store().begin().await?;
    if inbox.try_claim(&mut tx, id(name)).await?.is_new() {
        let pending = PendingMessage::new(
            inbox.group().clone(),
            Message::new(id(name), name),
            PendingState::Waiting,
        );
        // If another consumer has parked and taken the message meanwhile, the commit fails.
        inbox.store().park(&mut tx, &pending, Duration::ZERO).await?;
    }
    inbox.store().commit(tx).await
}

async fn process_due(inbox: &Inbox<RedisInbox>) -> Result<()> {
    for PendingMessage { message, .. } in inbox
        .store()
        .take(inbox.group(), 10, Duration::from_millis(500))
        .await?
    {
        let delivery = Delivery::new(message.id).with_lease(message.token);
        process(inbox, delivery, message.payload).await?;
    }
    Ok(())
}
