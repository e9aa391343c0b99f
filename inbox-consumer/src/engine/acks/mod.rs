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

use crate::broker::erased::{AnyBroker, AnyReceipt};
use crate::broker::{Committed, Fetched};
use crate::engine::acks::outcomes::{DeliveryOutcome, DeliveryOutcomes};
use crate::engine::acks::receipts::Receipts;
use crate::engine::counts::LiveCounts;
use crate::engine::job::log::LogContext;
use crate::engine::job::{DeliveryNumber, Job, Origin, Progress};

/// Before sending an ack, we wait at least this long for more acks to batch with it. We do not wait if no other message
/// is in progress.
const LINGER: Duration = Duration::from_millis(2);

/// The longest that we wait for more acks to batch. We stop waiting sooner if the workers run out of queued messages.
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
    /// Only for a message whose effects, or a stored copy of it, have been committed.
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

    /// Removes all unacknowledged deliveries and returns their receipts, so that shutdown can nack them. If a worker
    /// still replies to one of these deliveries later, its reply is ignored.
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
    /// A message that we read again from the broker's log, because the database lost its commit. The broker already has
    /// an ack for it, so our ack only signals the recovery task through this channel.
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

    /// Returns a buffer that from now on records, for each delivery, whether we acked it. The entry is added before the
    /// ack or nack is sent to the broker.
    pub(crate) fn observe(&self) -> Arc<DeliveryOutcomes> {
        let outcomes = Arc::default();
        self.state.lock().observers.push(Arc::downgrade(&outcomes));
        outcomes
    }

    /// Registers the deliveries of one fetch, and keeps each receipt until it is acked or nacked. Also records their
    /// [outcomes](Self::observe) if `arrived_at` is set.
    pub(crate) fn open(&self, deliveries: &[Fetched<AnyReceipt>], arrived_at: Option<Instant>) -> Vec<DeliveryNumber> {
        let open = &mut self.state.lock().open;
        let numbers = deliveries.iter().map(|fetched| {
            let outcome = arrived_at.and_then(|time| DeliveryOutcome::new(fetched, time));
            open.insert(OpenDelivery::Broker(fetched.receipt.clone(), outcome))
        });
        numbers.collect()
    }

    /// Registers a message that we read again from the broker's log, because the database lost its commit. Acking the
    /// message signals `acked` instead of the broker. Any other reply drops `acked`.
    pub(crate) fn open_reread(&self, acked: oneshot::Sender<()>) -> DeliveryNumber {
        self.state.lock().open.insert(OpenDelivery::Reread(acked))
    }

    /// Marks the jobs whose delivery the broker has revoked.
    pub(crate) fn mark_revoked(&self, jobs: &mut [Job]) {
        let state = self.state.lock();
        let is_current = |open: &OpenDelivery| match open {
            OpenDelivery::Broker(receipt, _) => self.broker.is_current(receipt),
            OpenDelivery::Reread(_) => true,
        };
        for job in jobs {
            if matches!(job.origin, Origin::Broker(number) if !state.open.get(number).is_some_and(is_current)) {
                job.progress = Progress::Revoked;
            }
        }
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
        if replies.is_empty() {
            return;
        }
        let mut state = self.state.lock();
        state.acks.reserve(replies.len());
        let mut outcomes = Vec::with_capacity(replies.len());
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

    /// Tells the send loop to stop waiting for a larger batch of acks. Call this when the workers run out of messages,
    /// because a broker may deliver nothing new until it receives the queued acks.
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

    /// Sends the queued acks and nacks, after any send that is already in progress. Waits for the broker's
    /// confirmations.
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
        // `requested_at` is when the previous round of extensions started. Timing the next round from there keeps it on
        // schedule, even if the previous round was slow.
        let mut requested_at = Instant::now();
        loop {
            // Do not extend deliveries that arrive in the last tenth of the interval. A fast consumer has thousands of
            // those, and finishes them long before their deadline.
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

    /// Sends the remaining replies, and nacks all unacknowledged deliveries.
    pub(crate) async fn finish(&self) {
        let open = self.state.lock().take_open();
        let nacked = join_all(open.iter().map(|receipt| self.broker.nack(receipt, Duration::ZERO)));
        join(self.flush(), nacked).await;
    }

    /// Closes the broker. Call [`finish`](Self::finish) first.
    pub(crate) async fn close_broker(&self) {
        if let Err(error) = self.broker.close().await {
            tracing::warn!(
                code = "broker_close_failed",
                error = format!("{error:#}"),
                help = "No action is needed unless this happens often. If it does, check `error`.",
                "could not close the broker connection cleanly; some messages may be redelivered, and are deduplicated \
                 as usual"
            );
        }
    }
}
