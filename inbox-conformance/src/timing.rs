//! Measures a store's per-message latency twice: with few messages already stored, and with many.

use std::fmt;
use std::time::{Duration, Instant};

use inbox_core::{Delivery, PendingMessage, PendingState, Result};

use crate::Law;
use crate::consumer::Consumer;
use crate::context::{Check, Context, expect};
use crate::pending::LONG;

/// The number of messages timed per measurement. We report the median.
const SAMPLES: usize = 21;

/// The number of messages inserted per transaction while building the backlog.
const BATCH: usize = 100;

/// The workload that a [`Timing`] measures. Each message gets its own transaction, in which no handler runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Work {
    /// What a consumer does for a message from a broker: begin, insert the deduplication record, and commit.
    ClaimAndCommit,
    /// What a consumer does for a retry: dequeue the message from the store, begin, delete its pending row, and commit.
    /// Measured only for stores that support pending messages.
    TakeAndSettle,
}

impl fmt::Display for Work {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::ClaimAndCommit => "claim and commit",
            Self::TakeAndSettle => "take and settle",
        })
    }
}

/// A store's per-message latency, measured once with few and once with many [stored
/// messages](crate::Options::backlogs). Timings are informational, and never make a store fail the suite.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Timing {
    /// What was measured.
    pub work: Work,
    /// The latency with the small backlog.
    pub small: Measurement,
    /// The latency with the large backlog.
    pub large: Measurement,
}

/// The latency measured at one backlog size.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Measurement {
    /// The number of messages that were waiting in the store during the measurement. All were due, and half had
    /// ordering keys.
    ///
    /// If the store does not support pending messages, this is the number of deduplication records instead.
    pub backlog: usize,
    /// The median latency per message.
    pub per_message: Duration,
}

impl Timing {
    /// Returns how many times slower the store is with many stored messages than with few. The ratio is close to 1 if
    /// the store finds its rows through an index.
    pub fn ratio(&self) -> f64 {
        let small = self.small.per_message.max(Duration::from_nanos(1));
        self.large.per_message.div_duration_f64(small)
    }
}

impl fmt::Display for Timing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { work, small, large } = self;
        write!(f, "{work:<17}{small}, {large}: ratio {:.1}", self.ratio())
    }
}

impl fmt::Display for Measurement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let millis = self.per_message.as_secs_f64() * 1000.0;
        write!(f, "{millis:.3} ms with a backlog of {}", self.backlog)
    }
}

pub(crate) async fn measure(cx: &Context, small: usize, large: usize) -> Check<Vec<Timing>> {
    let consumer = cx.consumer("timing").await?;
    let can_test = |law| cx.fixture().cannot(law).is_none();
    let has_pending =
        consumer.store.pending().is_some() && [Law::Park, Law::Take, Law::Settle].into_iter().all(can_test);
    let mut backlog = Backlog {
        consumer,
        has_pending,
        size: 0,
    };
    let small = backlog.measure_at(small).await?;
    let large = backlog.measure_at(large).await?;
    let timing = |((work, small), (_, large))| Timing { work, small, large };
    Ok(small.into_iter().zip(large).map(timing).collect())
}

struct Backlog {
    consumer: Consumer,
    has_pending: bool,
    size: usize,
}

impl Backlog {
    async fn measure_at(&mut self, backlog: usize) -> Check<Vec<(Work, Measurement)>> {
        let mut works = vec![Work::ClaimAndCommit];
        works.extend(self.has_pending.then_some(Work::TakeAndSettle));
        let mut measurements = Vec::new();
        for work in works {
            let mut times = Vec::new();
            for _ in 0..SAMPLES {
                self.grow_to(backlog).await?;
                let start = Instant::now();
                match work {
                    Work::ClaimAndCommit => self.claim_and_commit().await?,
                    Work::TakeAndSettle => self.take_and_settle().await?,
                }
                times.push(start.elapsed());
            }
            times.sort_unstable();
            let per_message = times[SAMPLES / 2];
            measurements.push((work, Measurement { backlog, per_message }));
        }
        Ok(measurements)
    }

    async fn grow_to(&mut self, size: usize) -> Check {
        let consumer = &self.consumer;
        while self.size < size {
            let ids = consumer
                .cx
                .new_ids(consumer.cx.clamp_batch(BATCH).min(size - self.size));
            let message = |(number, id): (usize, _)| {
                let mut message = consumer.message(id, PendingState::Waiting);
                message.ordering_key = (number % 2 == 0).then(|| format!("key {}", number % 20));
                message
            };
            let messages: Vec<PendingMessage> = (self.size..).zip(ids).map(message).collect();
            consumer.cx.retry(|| self.add(&messages)).await?;
            self.size += messages.len();
        }
        Ok(())
    }

    async fn add(&self, messages: &[PendingMessage]) -> Result<()> {
        let Consumer { store, group, .. } = &self.consumer;
        let deliveries: Vec<Delivery> = messages.iter().map(PendingMessage::delivery).collect();
        let mut tx = store.begin().await?;
        store.try_claim_batch(&mut tx, group, &deliveries).await?;
        if let Some(pending) = store.pending().filter(|_| self.has_pending) {
            let due: Vec<_> = messages.iter().map(|message| (message, Duration::ZERO)).collect();
            pending.park_batch(&mut tx, &due).await?;
        }
        store.commit(tx).await
    }

    async fn claim_and_commit(&self) -> Check {
        let Consumer { cx, store, group, .. } = &self.consumer;
        let attempt = || async {
            let delivery = cx.new_id().into();
            let (mut tx, is_claimed) = store.begin_with_claim(group, delivery).await?;
            if !is_claimed {
                let _new = store.try_claim(&mut tx, group, delivery).await?;
            }
            store.commit(tx).await
        };
        cx.retry(attempt).await
    }

    async fn take_and_settle(&mut self) -> Check {
        let taken = self.consumer.take(1, LONG).await?;
        expect(taken.len() == 1, "one due message", taken.len())?;
        self.size -= 1;
        self.consumer.settle_all(&[taken[0].message.lease()]).await
    }
}
