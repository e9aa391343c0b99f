//! Three consumers have a long backlog behind a limit of ten per second, while operators and deployments disturb them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use inbox::store::internal::{Call, Hook, Hooked};
use inbox::{
    BoxError, Consumer, ConsumerCounts, Error, Inbox, MemoryBroker, NewMessage, Pending, PendingChange, PendingFilter,
    PendingState, Revision, Route, Routes, Transactions, Upkeep,
};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

type Result<T = ()> = std::result::Result<T, BoxError>;

const SECOND: Duration = Duration::from_secs(1);
const RATE: u32 = 10;
const SMALL: u32 = 1_000;
const PAGE: usize = 1_000;

/// The rate is measured for this long, from so long after each disturbance.
const SPAN: Duration = Duration::from_secs(15);
const SETTLING: Duration = Duration::from_secs(3);

#[derive(Default)]
struct Counts {
    limited: AtomicU32,
    free: AtomicU32,
    wants_hold: AtomicBool,
    /// The consumers' calls of the store, and the microseconds that these have taken.
    requests: AtomicU32,
    micros: AtomicU64,
}

struct Meter(Arc<Counts>);

impl<S: Sync> Hook<S> for Meter {
    async fn around<T: Send>(
        &self,
        _: &S,
        _: Call,
        work: impl Future<Output = inbox::Result<T>> + Send,
    ) -> inbox::Result<T> {
        let began = Instant::now();
        let answer = work.await;
        self.0.requests.fetch_add(1, Relaxed);
        self.0
            .micros
            .fetch_add(began.elapsed().as_micros().try_into().unwrap_or(0), Relaxed);
        answer
    }
}

async fn limited<Tx>(_: &mut Tx, (): (), counts: &Arc<Counts>) -> Result {
    if counts.wants_hold.swap(false, Relaxed) {
        return Err(Error::hold_back(1_000_000 * SECOND, "429").into());
    }
    counts.limited.fetch_add(1, Relaxed);
    Ok(())
}

async fn free<Tx>(_: &mut Tx, (): (), counts: &Arc<Counts>) -> Result {
    counts.free.fetch_add(1, Relaxed);
    Ok(())
}

/// `open` returns a store with connections of its own, as another process has.
pub(crate) async fn measure<S: Transactions + Pending + Upkeep>(
    open: impl AsyncFn(&str) -> Result<S>,
    size: u32,
) -> Result {
    let mut small = Group::new(&open, "small_backlog", SMALL).await?;
    let (few_requests, little_time) = small.watch("with 1,000").await?;
    small.stop().await;

    let mut group = Group::new(&open, "large_backlog", size).await?;
    let (requests, time) = group.watch(&format!("with {size}")).await?;
    println!(
        "  ratios: {:.2} for the requests, {:.2} for their time",
        requests / few_requests,
        time / little_time
    );
    group.change(PendingChange::Discard, 2 * PAGE).await?;
    group.watch("after a discard").await?;
    group.inbox.pause().await?;
    sleep(10 * SECOND).await;
    group.inbox.resume().await?;
    group.watch("after a pause").await?;
    group.counts.wants_hold.store(true, Relaxed);
    sleep(10 * SECOND).await;
    for hold in group.inbox.holds().await? {
        group.inbox.end_hold(&hold.id).await?;
    }
    group.watch("after a hold").await?;
    for rate in [10 * RATE, RATE] {
        group.deploy(&open, rate).await?;
        group.watch(&format!("at {rate} per second")).await?;
    }
    group.change(PendingChange::Retry, usize::MAX).await?;
    group.watch("after a retry of all").await?;
    group.stop().await;
    Ok(())
}

struct Group<S> {
    name: &'static str,
    inbox: Inbox<S>,
    broker: MemoryBroker,
    counts: Arc<Counts>,
    rate: u32,
    consumers: JoinSet<inbox::Result<ConsumerCounts>>,
    stop: watch::Sender<()>,
}

impl<S: Transactions + Pending + Upkeep> Group<S> {
    async fn new(open: &impl AsyncFn(&str) -> Result<S>, name: &'static str, size: u32) -> Result<Self> {
        let mut group = Self {
            name,
            inbox: Inbox::new(open(name).await?, "billing")?,
            broker: MemoryBroker::new(),
            counts: Arc::default(),
            rate: RATE,
            consumers: JoinSet::new(),
            stop: watch::Sender::new(()),
        };
        group.inbox.setup().await?;
        group.deploy(open, RATE).await?;
        for number in 1..=size {
            group.broker.publish("limited", &number.to_string(), "");
            if number % SMALL == 0 {
                group.broker.drained().await;
            }
        }
        Ok(group)
    }

    async fn deploy(&mut self, open: &impl AsyncFn(&str) -> Result<S>, rate: u32) -> Result {
        self.stop().await;
        self.rate = rate;
        for _ in 0..3 {
            let (store, hook) = (open(self.name).await?, Meter(Arc::clone(&self.counts)));
            let consumer = Consumer::new(self.broker.clone(), Inbox::new(Hooked { store, hook }, "billing")?);
            let mut stopped = self.stop.subscribe();
            let consumer = consumer
                .batch(20)
                .concurrency(2)
                .until(async move { drop(stopped.changed().await) });
            let route = Route::subject("limited").rate_limit(rate, SECOND);
            let routes = Routes::new(Arc::clone(&self.counts))
                .on(route, limited)
                .on("free", free);
            self.consumers.spawn(consumer.run_parallel(routes));
        }
        Ok(())
    }

    async fn stop(&mut self) {
        self.stop.send_replace(());
        while self.consumers.join_next().await.is_some() {}
    }

    /// Changes the messages that have waited longest.
    async fn change(&self, change: PendingChange, most: usize) -> Result {
        let (mut scan, mut seen) = (
            self.inbox.scan(&PendingFilter::new().state(PendingState::Waiting)),
            Vec::new(),
        );
        while let Some(pending) = scan.next().await?.filter(|_| seen.len() < most) {
            seen.push(Revision::from(&pending));
        }
        for page in seen.chunks(PAGE) {
            self.inbox
                .store()
                .change_batch(self.inbox.group(), change, page)
                .await?;
        }
        Ok(())
    }

    /// Prints the share of the limit that is used, and how soon another route's messages pass. Returns the requests per second,
    /// and the milliseconds that they take.
    async fn watch(&self, title: &str) -> Result<(f64, f64)> {
        sleep(SETTLING).await;
        let counts = &self.counts;
        counts.limited.store(0, Relaxed);
        counts.requests.store(0, Relaxed);
        counts.micros.store(0, Relaxed);
        sleep(SPAN).await;
        let per_second = |count: u32| f64::from(count) / SPAN.as_secs_f64();
        let share = per_second(counts.limited.load(Relaxed)) / f64::from(self.rate);
        let requests = per_second(counts.requests.load(Relaxed));
        let time = per_second((counts.micros.load(Relaxed) / 1_000).try_into()?);

        let id = format!("free-{}", counts.free.load(Relaxed));
        let delivered = self.time_to_pass(async {
            self.broker.publish("free", &id, "");
            Ok(())
        });
        let delivered = delivered.await?;
        let enqueued = self.time_to_pass(async {
            let mut tx = self.inbox.store().begin().await?;
            self.inbox
                .enqueue(&mut tx, NewMessage::new(format!("{id}-enqueued"), "")?.subject("free"))
                .await?;
            Ok(self.inbox.store().commit(tx).await?)
        });
        let enqueued = enqueued.await?;
        println!(
            "  {title:<21} {share:.2} of the limit; {requests:.0} requests and {time:.0} ms per second; another route passes \
             in {delivered:.0?} from the broker, and in {enqueued:.0?} from the store"
        );
        Ok((requests, time))
    }

    async fn time_to_pass(&self, send: impl Future<Output = Result>) -> Result<Duration> {
        let (before, began) = (self.counts.free.load(Relaxed), Instant::now());
        send.await?;
        while self.counts.free.load(Relaxed) == before {
            sleep(SECOND / 200).await;
        }
        Ok(began.elapsed())
    }
}
