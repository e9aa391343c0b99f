//! Several instances share a queue with the default prefetch.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use inbox_consumer::{
    Broker, Committed, Consumer, ConsumerCounts, FetchLimit, Fetched, IdSource, LiveCounts, LiveStatus,
};
use inbox_core::{BoxError, Inbox, MemoryInbox, Result};
use inbox_rabbitmq::{Queue, RabbitMq, Receipt};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::sleep;

use crate::support::{KINDS, Orders, PATIENCE, WAIT, publish, retry};

const HANDLER_TIME: Duration = Duration::from_millis(50);

/// Counts the deliveries that a consumer suspects of a crash.
struct Watched {
    broker: RabbitMq,
    suspects: Arc<AtomicUsize>,
}

#[async_trait]
impl Broker for Watched {
    type Receipt = Receipt;

    async fn fetch(&self, limit: usize) -> Result<Vec<Fetched<Receipt>>> {
        self.fetch_within(FetchLimit::new(limit, usize::MAX)).await
    }

    async fn fetch_within(&self, limit: FetchLimit) -> Result<Vec<Fetched<Receipt>>> {
        let all = self.broker.fetch_within(limit).await?;
        let suspects = all.iter().filter(|one| one.is_suspect || one.deliveries > 2);
        self.suspects.fetch_add(suspects.count(), Ordering::Relaxed);
        Ok(all)
    }

    async fn ack(&self, delivery: Committed<Receipt>) -> Result<()> {
        self.broker.ack(delivery).await
    }

    async fn nack(&self, delivery: &Receipt, delay: Duration) -> Result<()> {
        self.broker.nack(delivery, delay).await
    }

    async fn extend(&self, delivery: &Receipt) -> Result<()> {
        self.broker.extend(delivery).await
    }

    fn ack_deadline(&self) -> Option<Duration> {
        self.broker.ack_deadline()
    }

    fn id_source(&self) -> Option<IdSource> {
        self.broker.id_source()
    }

    async fn close(&self) -> Result<()> {
        self.broker.close().await
    }
}

/// A queue with a backlog, and what the instances that consume it share.
struct Service {
    orders: Orders,
    inbox: Inbox<MemoryInbox<u32>>,
    messages: u32,
    suspects: Arc<AtomicUsize>,
}

struct Instance {
    counts: LiveCounts,
    status: LiveStatus,
    /// Handlers wait until this is `true`.
    may_finish: watch::Sender<bool>,
    shutdown: oneshot::Sender<()>,
    run: JoinHandle<Result<ConsumerCounts>>,
}

impl Service {
    async fn with_backlog(kind: fn(String) -> Queue, messages: u32) -> Self {
        let orders = Orders::new(kind).await;
        let backlog: Vec<_> = (0..messages).map(|number| orders.message(number)).collect();
        assert!(publish(&orders.publisher(), &backlog).await.iter().all(Result::is_ok));
        Self {
            orders,
            inbox: Inbox::new(MemoryInbox::with_state(0), "billing").unwrap(),
            messages,
            suspects: Arc::default(),
        }
    }

    /// Starts an instance, and waits until it is ready. Its handlers wait for [`Instance::release`].
    async fn start(&self, workers: usize) -> Instance {
        let broker = Watched {
            broker: self.orders.broker().await,
            suspects: Arc::clone(&self.suspects),
        };
        let (shutdown, signal) = oneshot::channel();
        let consumer = Consumer::new(broker, self.inbox.clone())
            .concurrency(workers)
            .handler_timeout(PATIENCE)
            .until(async { signal.await.unwrap_or_default() });
        let (counts, status) = (consumer.counts(), consumer.status());
        let (may_finish, mut permission) = watch::channel(false);
        let run = tokio::spawn(consumer.run(async move |tx, _| {
            permission.wait_for(|may_finish| *may_finish).await.map(drop)?;
            sleep(HANDLER_TIME).await;
            tx.apply(|effects| *effects += 1);
            Ok::<_, BoxError>(())
        }));
        let instance = Instance {
            counts,
            status,
            may_finish,
            shutdown,
            run,
        };
        WAIT.until("the instance is ready", || instance.status.get().is_ready())
            .await;
        instance
    }

    /// Returns how many messages no instance has prefetched.
    async fn undelivered(&self) -> u32 {
        let Orders { queue, endpoint, .. } = &self.orders;
        retry(async || queue.declare(endpoint).await).await.unwrap()
    }

    fn is_done(&self) -> bool {
        self.inbox.store().state(|effects| *effects == self.messages)
    }
}

impl Instance {
    fn release(&self) {
        self.may_finish.send_replace(true);
    }

    /// Shuts the instance down, and returns how many messages it has processed.
    async fn stop(self) -> u64 {
        self.shutdown.send(()).unwrap();
        self.run.await.unwrap().unwrap().processed
    }
}

#[tokio::test]
async fn three_new_instances_get_their_share_of_60_slow_messages() {
    for kind in KINDS {
        let service = Service::with_backlog(kind, 60).await;
        let mut instances = Vec::new();
        for _ in 0..4 {
            instances.push(service.start(1).await);
        }
        WAIT.eventually("all messages are delivered", async || service.undelivered().await == 0)
            .await;
        instances.iter().for_each(Instance::release);
        WAIT.until("all messages are processed", || service.is_done()).await;

        let mut shares = Vec::new();
        for instance in instances {
            shares.push(instance.stop().await);
        }
        assert!(shares.iter().all(|share| (12..=16).contains(share)), "{shares:?}");
    }
}

#[tokio::test]
async fn rollout_of_three_instances_with_eight_workers_suspects_none_of_1000_messages() {
    const MESSAGES: u32 = 1_000;
    /// How many messages an old instance processes between the previous instance's shutdown and its own.
    const STEP: u64 = 48;

    let service = Service::with_backlog(Queue::quorum, MESSAGES).await;
    let (mut old, mut new) = (Vec::new(), Vec::new());
    for _ in 0..3 {
        old.push(service.start(8).await);
        new.push(service.start(8).await);
    }
    // Only the next instance to stop makes progress. This is the worst case, because that instance receives all
    // messages that the previous one has requeued.
    for instance in old {
        instance.release();
        WAIT.until("the next step", || instance.counts.get().processed >= STEP)
            .await;
        instance.stop().await;
        assert!(service.undelivered().await > 0, "the backlog must outlast the rollout");
    }
    new.iter().for_each(Instance::release);
    WAIT.until("all messages are processed", || service.is_done()).await;
    assert_eq!(service.suspects.load(Ordering::Relaxed), 0);
}
