//! [`Client`]: drives a broker as a consumer would, and logs each step for the failure report.
//!
//! On a slow machine, ack deadlines expire and requests time out. The client therefore tolerates extra deliveries and
//! retryable errors.

use std::time::Duration;

use inbox_consumer::{Broker, Committed, FetchLimit, Fetched};
use inbox_core::{Error, Result};
use tokio::time::{Instant, sleep};

use super::context::{Checked, Context, POLL_INTERVAL, WAIT_TIMEOUT, ensure};
use super::fixture::Fixture;

pub(super) type Delivery<F> = Fetched<<<F as Fixture>::Broker as Broker>::Receipt>;

pub(super) struct Client<'c, F: Fixture> {
    cx: &'c Context<F>,
    pub(super) broker: F::Broker,
    /// The maximum number of messages to request per fetch.
    pub(super) limit: usize,
    /// Deliveries that were fetched but that the test has not asked for yet, in arrival order.
    fetched: Vec<Delivery<F>>,
    last_error: Option<Error>,
}

impl<'c, F: Fixture> Client<'c, F> {
    pub(super) async fn connect(cx: &'c Context<F>) -> Checked<Self> {
        cx.step("connect a new client");
        let broker = cx.fixture.connect().await?;
        Ok(Self {
            cx,
            broker,
            limit: 20,
            fetched: Vec::new(),
            last_error: None,
        })
    }

    /// Stops this client cleanly, and connects another one.
    pub(super) async fn restart(self) -> Checked<Self> {
        self.cx.step("close the client");
        self.broker.close().await?;
        drop(self.broker);
        Self::connect(self.cx).await
    }

    /// Crashes this client, and connects another one.
    pub(super) async fn crash(self) -> Checked<Self> {
        self.cx.step("crash the client");
        self.cx.fixture.crash(self.broker).await?;
        Self::connect(self.cx).await
    }

    /// Keeps fetching until `time` has elapsed, and fetches at least once.
    pub(super) async fn fetch_for(&mut self, time: Duration) -> Checked {
        let start = Instant::now();
        loop {
            match self.broker.fetch_within(FetchLimit::new(self.limit, 1 << 20)).await {
                Ok(fetched) => {
                    let (count, limit) = (fetched.len(), self.limit);
                    ensure!(
                        count <= limit,
                        "one fetch returned {count} messages despite a limit of {limit}"
                    );
                    self.fetched.extend(fetched);
                }
                Err(error) if error.is_retryable() => self.last_error = Some(error),
                Err(error) => return Err(error.into()),
            }
            sleep(POLL_INTERVAL).await;
            if start.elapsed() >= time {
                return Ok(());
            }
        }
    }

    pub(super) fn has_fetched(&self, id: &str) -> bool {
        self.fetched.iter().any(|delivery| delivery.message.original_id == id)
    }

    /// Returns the next delivery of the message with this id.
    pub(super) async fn receive(&mut self, id: &str) -> Checked<Delivery<F>> {
        self.receive_where(id, |delivery| delivery.message.original_id == id)
            .await
    }

    pub(super) async fn receive_all(&mut self, ids: &[&str]) -> Checked<Vec<Delivery<F>>> {
        let mut deliveries = Vec::new();
        for id in ids {
            deliveries.push(self.receive(id).await?);
        }
        Ok(deliveries)
    }

    pub(super) async fn receive_where(
        &mut self,
        what: &str,
        is_wanted: impl Fn(&Delivery<F>) -> bool,
    ) -> Checked<Delivery<F>> {
        self.cx.step(format!("fetch until message {what} arrives"));
        let start = Instant::now();
        loop {
            if let Some(index) = self.fetched.iter().position(&is_wanted) {
                return Ok(self.fetched.remove(index));
            }
            ensure!(
                start.elapsed() < WAIT_TIMEOUT,
                "message {what} did not arrive within {WAIT_TIMEOUT:?}; the last error was: {}",
                self.last_error.as_ref().map_or("none".into(), Error::to_string)
            );
            self.fetch_for(Duration::ZERO).await?;
        }
    }

    pub(super) async fn ack(&self, delivery: &Delivery<F>) -> Checked {
        self.cx.step(format!("ack {}", delivery.message.original_id));
        unless_retryable(self.broker.ack(Committed::for_tests(delivery.receipt.clone())).await)
    }

    pub(super) async fn ack_batch(&self, deliveries: &[&Delivery<F>]) -> Checked {
        let ids: Vec<&str> = deliveries
            .iter()
            .map(|delivery| &*delivery.message.original_id)
            .collect();
        self.cx.step(format!("ack {} as a batch", ids.join(", ")));
        let receipts = deliveries
            .iter()
            .map(|delivery| Committed::for_tests(delivery.receipt.clone()))
            .collect();
        let results = self.broker.ack_batch(receipts).await;
        ensure!(
            results.len() == ids.len(),
            "the batch ack returned {} results, instead of one per message",
            results.len()
        );
        results.into_iter().try_for_each(unless_retryable)
    }

    pub(super) async fn nack(&self, delivery: &Delivery<F>, delay: Duration) -> Checked {
        self.cx.step(format!(
            "nack {} with a delay of {delay:?}",
            delivery.message.original_id
        ));
        unless_retryable(self.broker.nack(&delivery.receipt, delay).await)
    }

    pub(super) async fn extend(&self, delivery: &Delivery<F>) -> Checked {
        self.cx
            .step(format!("extend the ack deadline of {}", delivery.message.original_id));
        unless_retryable(self.broker.extend(&delivery.receipt).await)
    }
}

/// Ignores retryable errors. A request that timed out may still have taken effect, and the tests check the effect
/// instead.
fn unless_retryable(result: Result<()>) -> Checked {
    match result {
        Err(error) if !error.is_retryable() => Err(error.into()),
        _ => Ok(()),
    }
}
