//! [`Acknowledger`]: tracks unacknowledged deliveries, and sends acks and nacks in the background so that workers never
//! wait for the broker.

pub(crate) mod outcomes;
mod receipts;

use std::mem;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::{join, join_all};
use inbox_core::{Error, ErrorKind, Result};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::broker::Committed;
use crate::broker::erased::{AnyBroker, AnyReceipt};
use crate::engine::acks::outcomes::{DeliveryOutcome, DeliveryOutcomes};
use crate::engine::acks::receipts::Receipts;
use crate::engine::counts::LiveCounts;
use crate::engine::job::DeliveryNumber;
use crate::engine::job::log::LogContext;

/// The minimum time that we wait to batch up acks while other messages are still being processed.
const LINGER: Duration = Duration::from_millis(2);

/// How long we wait to batch up acks while the workers have enough messages queued, so that the delay stalls nothing.
const BUSY_LINGER: Duration = Duration::from_millis(10);

/// Once this many acks are queued, we stop waiting for more.
const FLUSH_BATCH_SIZE: usize = 100;

/// The consumer stops fetching while this many acks and nacks are queued.
const MAX_BACKLOG: usize = 500;

/// How long we wait for the broker to confirm a batch of acks and nacks.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(30);

/// How to respond to the broker for a delivery.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Reply {
    /// Only for a message with a committed record.
    Ack,
    /// The broker redelivers the message after this time.
    Nack(Duration),
    /// Send nothing, because the broker has revoked the delivery.
    None,
}

pub(crate) struct Acknowledger {
    broker: Arc<AnyBroker>,
    counts: LiveCounts,
    state: Mutex<State>,
    replies_queued: Notify,
    flush_requested: Notify,
    backlog_drained: Notify,
    /// Held while acks and nacks are being sent.
    send_lock: tokio::sync::Mutex<()>,
}

struct State {
    open: Receipts<OpenDelivery>,
    acks: Vec<(Committed<AnyReceipt>, LogContext)>,
    nacks: Vec<(AnyReceipt, Duration, LogContext)>,
    observers: Vec<Weak<DeliveryOutcomes>>,
}

impl State {
    fn open_up_to(&self, newest: DeliveryNumber) -> Vec<AnyReceipt> {
        let receipts = self.open.up_to(newest).filter_map(|open| match open {
            OpenDelivery::Broker(receipt, _) => Some(receipt.clone()),
            OpenDelivery::Reread(_) => None,
        });
        receipts.collect()
    }

    /// Removes all unacknowledged deliveries at once and returns their receipts. A worker that is being cancelled can
    /// then no longer send a second reply for any of them.
    fn take_open(&mut self) -> Vec<AnyReceipt> {
        let receipts = self.open_up_to(self.open.newest());
        let outcomes = self.open.up_to(self.open.newest()).filter_map(|open| match open {
            OpenDelivery::Broker(_, outcome) => outcome.clone(),
            OpenDelivery::Reread(_) => None,
        });
        self.notify_observers(&outcomes.collect::<Vec<_>>());
        self.open.clear();
        receipts
    }

    fn notify_observers(&self, outcomes: &[DeliveryOutcome]) {
        for observer in self.observers.iter().filter_map(Weak::upgrade) {
            observer.add(outcomes);
        }
    }
}

/// An unacknowledged delivery, and where its ack goes.
enum OpenDelivery {
    Broker(AnyReceipt, Option<DeliveryOutcome>),
    /// A message that checkpoints reread after the database lost its commit. The broker already has its ack, so we
    /// signal the task that reread it instead.
    Reread(oneshot::Sender<()>),
}

impl Acknowledger {
    pub(crate) fn new(broker: Arc<AnyBroker>, counts: LiveCounts) -> Self {
        let state = State {
            open: Receipts::new(),
            acks: Vec::new(),
            nacks: Vec::new(),
            observers: Vec::new(),
        };
        Self {
            broker,
            counts,
            state: Mutex::new(state),
            replies_queued: Notify::new(),
            flush_requested: Notify::new(),
            backlog_drained: Notify::new(),
            send_lock: tokio::sync::Mutex::new(()),
        }
    }

    /// Returns a buffer that receives each delivery's outcome (acked or not) before the reply is sent to the broker.
    pub(crate) fn observe(&self) -> Arc<DeliveryOutcomes> {
        let outcomes = Arc::default();
        self.state.lock().observers.push(Arc::downgrade(&outcomes));
        outcomes
    }

    /// Registers a delivery, and keeps its receipt until it is acked or nacked.
    pub(crate) fn open(&self, receipt: AnyReceipt, outcome: Option<DeliveryOutcome>) -> DeliveryNumber {
        self.state.lock().open.insert(OpenDelivery::Broker(receipt, outcome))
    }

    /// Registers a message that checkpoints reread. `acked` is signaled if the message is acked, and dropped after any
    /// other reply.
    pub(crate) fn open_reread(&self, acked: oneshot::Sender<()>) -> DeliveryNumber {
        self.state.lock().open.insert(OpenDelivery::Reread(acked))
    }

    pub(crate) fn is_current(&self, number: DeliveryNumber) -> bool {
        self.state.lock().open.get(number).is_some_and(|open| match open {
            OpenDelivery::Broker(receipt, _) => self.broker.is_current(receipt),
            OpenDelivery::Reread(_) => true,
        })
    }

    pub(crate) fn has_capacity(&self) -> bool {
        let state = self.state.lock();
        state.acks.len() + state.nacks.len() < MAX_BACKLOG
    }

    /// Waits until a full reply queue has [capacity](Self::has_capacity) again.
    pub(crate) async fn drained(&self) {
        self.backlog_drained.notified().await;
    }

    /// Queues replies, and returns at once.
    pub(crate) fn reply(&self, replies: Vec<(DeliveryNumber, Reply, LogContext)>) {
        let mut state = self.state.lock();
        state.acks.reserve(replies.len());
        let mut outcomes = Vec::new();
        for (number, reply, context) in replies {
            let is_acked = matches!(reply, Reply::Ack);
            match state.open.remove(number) {
                Some(OpenDelivery::Broker(receipt, outcome)) => {
                    outcomes.extend(outcome.map(|outcome| DeliveryOutcome { is_acked, ..outcome }));
                    match reply {
                        Reply::Ack => state.acks.push((Committed::new(receipt), context)),
                        Reply::Nack(delay) => state.nacks.push((receipt, delay, context)),
                        Reply::None => {}
                    }
                }
                Some(OpenDelivery::Reread(acked)) if is_acked => drop(acked.send(())),
                Some(OpenDelivery::Reread(_)) | None => {}
            }
        }
        state.notify_observers(&outcomes);
        if state.acks.len() + state.nacks.len() > 0 {
            self.replies_queued.notify_one();
        }
        if state.acks.len() >= FLUSH_BATCH_SIZE {
            self.flush_soon();
        }
    }

    /// Cuts short the wait for more acks to batch, because a broker may deliver nothing new until it receives the
    /// queued ones.
    pub(crate) fn flush_soon(&self) {
        self.flush_requested.notify_one();
    }

    /// Sends the queued replies, in an endless loop.
    pub(crate) async fn send_loop(self: Arc<Self>) {
        loop {
            self.replies_queued.notified().await;
            if self.expects_more() {
                let earliest = Instant::now() + LINGER;
                let _ = timeout(BUSY_LINGER, self.flush_requested.notified()).await;
                sleep_until(earliest).await;
            }
            self.flush().await;
        }
    }

    fn expects_more(&self) -> bool {
        let state = self.state.lock();
        !state.open.is_empty() && state.acks.len() < FLUSH_BATCH_SIZE
    }

    /// Sends the queued replies, and waits until the broker has confirmed them and all earlier ones.
    pub(crate) async fn flush(&self) {
        let _send_guard = self.send_lock.lock().await;
        let (acks, mut contexts): (Vec<_>, Vec<_>) = mem::take(&mut self.state.lock().acks).into_iter().unzip();
        let nacks = mem::take(&mut self.state.lock().nacks);
        contexts.extend(nacks.iter().map(|(.., context)| context.clone()));
        if contexts.len() >= MAX_BACKLOG {
            self.backlog_drained.notify_one();
        }

        let acked = async {
            if acks.is_empty() {
                Vec::new()
            } else {
                self.broker.ack_batch(acks).await
            }
        };
        let nacked = join_all(
            nacks
                .iter()
                .map(|(receipt, delay, _)| self.broker.nack(receipt, *delay)),
        );
        let results: Vec<Result<()>> = match timeout(CONFIRMATION_TIMEOUT, join(acked, nacked)).await {
            Ok((acked, nacked)) => acked.into_iter().chain(nacked).collect(),
            Err(_elapsed) => vec![Err(Error::new(ErrorKind::Unavailable, "the broker did not answer")); contexts.len()],
        };
        for (result, context) in results.iter().zip(&contexts) {
            if let Err(error) = result {
                self.counts.unconfirmed(context, error);
            }
        }
    }

    /// Periodically extends the ack deadlines of unacknowledged deliveries.
    pub(crate) async fn extend_loop(self: Arc<Self>) {
        let Some(deadline) = self.broker.ack_deadline() else {
            return;
        };
        let interval = (deadline / 3).max(Duration::from_millis(10));
        // Measure each interval from the start of the previous request, so that the next extension is on time even if
        // that request hangs.
        let mut requested_at = Instant::now();
        loop {
            // Skip the newest deliveries. A fast consumer has thousands, and finishes them long before their deadline.
            sleep((interval / 10 * 9).saturating_sub(requested_at.elapsed())).await;
            let newest = self.state.lock().open.newest();
            sleep(interval / 10).await;
            let open = self.state.lock().open_up_to(newest);
            requested_at = Instant::now();
            let extended = timeout(
                interval,
                join_all(open.iter().map(|receipt| self.broker.extend(receipt))),
            )
            .await;
            if let Some(error) = extended.into_iter().flatten().find_map(Result::err) {
                tracing::debug!(%error, "cannot extend the deadline of a message");
            }
        }
    }

    /// Sends the remaining replies, nacks all unacknowledged deliveries, and closes the broker.
    pub(crate) async fn close(&self) {
        let open = self.state.lock().take_open();
        let nacked = join_all(open.iter().map(|receipt| self.broker.nack(receipt, Duration::ZERO)));
        join(self.flush(), nacked).await;
        if let Err(error) = self.broker.close().await {
            tracing::warn!(
                error = format!("{error:#}"),
                "cannot close the broker; it may redeliver messages"
            );
        }
    }
}
