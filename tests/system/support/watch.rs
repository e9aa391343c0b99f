//! Follows the statuses of consumers and relays through an outage.

use std::time::Duration;

use inbox::{BoxError, Broker, Consumer, Inbox, LiveStatus, MemoryInbox, Message, Status, Transactions};
use inbox_test_servers::Proxy;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

const PATIENCE: Duration = Duration::from_secs(180);

/// How long a status must stay after the outage.
const CALM: Duration = Duration::from_secs(4);

/// The parts end with this value.
#[derive(Default)]
pub struct Parts {
    pub tasks: JoinSet<()>,
    statuses: Vec<(&'static str, LiveStatus)>,
    /// For each part, whether it was ready, or why not. It gets an entry for each change.
    histories: Vec<Vec<Result<(), Status>>>,
}

impl Parts {
    /// Runs a part, and waits until it has this status.
    pub async fn add(
        &mut self,
        (role, usual): (&'static str, Status),
        status: LiveStatus,
        run: impl Future<Output = inbox::Result<inbox::ConsumerCounts>> + Send + 'static,
    ) {
        self.tasks.spawn(async move { panic!("{role}: {:?}", run.await) });
        self.statuses.push((role, status.clone()));
        self.histories.push(Vec::new());
        self.follow(role, |_| status.get() == usual).await;
    }

    pub async fn consume<B: Broker, S: Transactions>(
        &mut self,
        role: (&'static str, Status),
        consumer: Consumer<B, S>,
    ) {
        let status = consumer.status();
        let run = consumer.run(async |_: &mut S::Tx, _: &Message| Ok::<_, BoxError>(()));
        self.add(role, status, run).await;
    }

    async fn follow(&mut self, what: &str, is_over: impl Fn(&[Status]) -> bool) {
        let started = Instant::now();
        loop {
            let statuses: Vec<Status> = self.statuses.iter().map(|(_, status)| status.get()).collect();
            for (status, history) in statuses.iter().zip(&mut self.histories) {
                history.push(if status.is_ready() { Ok(()) } else { Err(*status) });
                history.dedup();
            }
            if is_over(&statuses) {
                return;
            }
            assert!(started.elapsed() < PATIENCE, "waited in vain for {what}: {statuses:?}");
            sleep(Duration::from_millis(20)).await;
        }
    }

    /// Waits until all are ready, and forgets their histories.
    pub async fn begin(&mut self) {
        self.until_ready().await;
        self.histories.fill(vec![Ok(())]);
    }

    async fn until_ready(&mut self) {
        self.follow("readiness", |all| all.iter().all(|status| status.is_ready()))
            .await;
    }

    /// Waits until all have noticed the outage, and `end` has passed.
    pub async fn until_down(&mut self, down: Status, end: Instant) {
        let is_over = |all: &[Status]| all.iter().all(|status| *status == down) && Instant::now() >= end;
        self.follow("the outage", is_over).await;
    }

    pub async fn assert_one_recovery(&mut self, down: Status, case: &str) {
        self.until_ready().await;
        let end = Instant::now() + CALM;
        self.follow("the end", |_| Instant::now() >= end).await;
        for ((role, _), history) in self.statuses.iter().zip(&self.histories) {
            assert_eq!(history, &[Ok(()), Err(down), Ok(())], "{role}, {case}");
        }
    }
}

/// Begins and ends an outage of the proxy's server.
pub fn disturb(proxy: &Proxy, is_frozen: bool, is_on: bool) {
    if is_frozen {
        proxy.silence(is_on);
    } else {
        proxy.refuse(is_on);
    }
}

/// Checks an idle and a paused consumer, whose brokers are behind the proxy.
pub async fn idle_consumers_notice_outages(proxy: &Proxy, idle: impl Broker, paused: impl Broker) {
    let (mut parts, store) = (Parts::default(), MemoryInbox::new());
    let inbox = |group| Inbox::new(store.clone(), group).unwrap();
    parts
        .consume(("idle", Status::Working), Consumer::new(idle, inbox("idle")))
        .await;
    parts
        .consume(("paused", Status::Working), Consumer::new(paused, inbox("paused")))
        .await;
    inbox("paused").pause().await.unwrap();
    parts.follow("the pause", |all| all[1] == Status::Paused).await;
    for is_frozen in [false, true] {
        parts.begin().await;
        disturb(proxy, is_frozen, true);
        let started = Instant::now();
        parts.until_down(Status::BrokerUnavailable, started).await;
        println!("frozen: {is_frozen}; noticed after {:?}", started.elapsed());
        disturb(proxy, is_frozen, false);
        let case = if is_frozen { "frozen" } else { "refused" };
        parts.assert_one_recovery(Status::BrokerUnavailable, case).await;
    }
}
