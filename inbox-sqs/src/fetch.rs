//! [`Poller`] polls SQS in background tasks, and buffers the messages until the consumer fetches them. It keeps
//! extending the visibility timeout of buffered messages.
//!
//! A poll can take eight seconds, but a fetch must return within about a second, so polls run in the background.
//!
//! Only a fetch starts a poll, so we receive nothing while the consumer is paused or its database is down. Every
//! receive counts toward the queue's `maxReceiveCount`, after which SQS moves the message to a dead-letter queue.
//!
//! Fetches return every buffered message in arrival order, even a message that SQS has since redelivered to another
//! process. This preserves the order of a FIFO queue, where each response starts with the oldest messages of each
//! message group. Skipping a message could let a later message of its group run first.

use std::collections::VecDeque;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use inbox_consumer::FetchLimit;
use inbox_core::{Error, ErrorKind, Result};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use crate::connection::queue::{MAX_BATCH_LEN, MAX_CONCURRENT_RECEIVES, Queue};
use crate::delivery::convert::Delivery;
use crate::delivery::receipt::{Receipt, ReceiptTracker};
use crate::delivery::visibility::VisibilityBatcher;

/// Long-poll duration for an idle consumer. SQS allows 20 seconds, but a shutdown awaits the poll, and Docker kills a
/// container ten seconds after asking it to stop.
const LONG_WAIT: Duration = Duration::from_secs(8);

/// Long-poll duration for a consumer that is not idle. It is short because a poll that is open during shutdown would
/// receive the messages that we return, and keep them from other processes.
const SHORT_WAIT: Duration = Duration::from_secs(1);

/// How long a fetch waits for a message.
const FETCH_WAIT: Duration = Duration::from_millis(500);

/// How long a fetch keeps collecting responses while many messages are waiting in the queue. A response holds at most
/// ten messages, so returning after the first would limit the consumer to ten messages per database transaction.
const GATHER_TIME: Duration = Duration::from_millis(30);

pub(crate) struct Poller {
    receiver: Arc<Receiver>,
    /// The in-flight polls, and the task that extends the visibility of buffered messages. Dropping the set aborts
    /// them.
    tasks: Mutex<JoinSet<()>>,
}

/// State shared between the background poll tasks and `fetch`.
struct Receiver {
    queue: Arc<Queue>,
    visibility: Arc<VisibilityBatcher>,
    receipts: ReceiptTracker,
    state: Mutex<State>,
    poll_done: Notify,
}

#[derive(Default)]
struct State {
    status: QueueStatus,
    in_flight: Vec<Poll>,
    buffered: VecDeque<Delivery>,
    /// Size in bytes of the largest message in the latest non-empty response. Used to estimate how many messages fit in
    /// a fetch's byte limit.
    largest_message: usize,
}

/// The state of the queue, according to the latest receive response.
#[derive(Default)]
enum QueueStatus {
    #[default]
    Unknown,
    /// A single poll failed with a retryable error after a successful one. We do not report an outage yet.
    Interrupted,
    Failing(Error),
    Empty,
    /// The queue has messages. The value is how many concurrent polls to run.
    HasMessages(usize),
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct Poll {
    count: usize,
    wait: Duration,
}

impl Poller {
    pub(crate) fn new(queue: Arc<Queue>, visibility: Arc<VisibilityBatcher>) -> Self {
        let receiver = Receiver {
            queue,
            visibility,
            receipts: ReceiptTracker::default(),
            state: Mutex::default(),
            poll_done: Notify::new(),
        };
        Self {
            receiver: Arc::new(receiver),
            tasks: Mutex::default(),
        }
    }

    /// Waits briefly for messages. `hide_for` is the visibility timeout to request for them. Cancel safe.
    pub(crate) async fn fetch(&self, limit: FetchLimit, hide_for: Duration) -> Result<Vec<Delivery>> {
        let deadline = Instant::now() + FETCH_WAIT;
        let _ = timeout(GATHER_TIME, self.gather(limit, hide_for)).await;
        loop {
            let poll_done = self.receiver.poll_done.notified();
            let is_past_deadline = Instant::now() >= deadline;
            if let Some(result) = self.receiver.state.lock().result(limit, is_past_deadline) {
                return result;
            }
            if is_past_deadline {
                poll_done.await;
            } else {
                let _ = timeout_at(deadline, poll_done).await;
            }
        }
    }

    /// Starts polls. While many messages are waiting in the queue, keeps starting new polls as earlier ones finish,
    /// until the buffer holds `limit.messages` messages.
    async fn gather(&self, limit: FetchLimit, hide_for: Duration) {
        loop {
            let poll_done = self.receiver.poll_done.notified();
            self.begin(limit, hide_for);
            if !self.receiver.state.lock().expects_more(limit) {
                return;
            }
            poll_done.await;
        }
    }

    fn begin(&self, limit: FetchLimit, hide_for: Duration) {
        let mut tasks = self.tasks.lock();
        if tasks.is_empty() {
            tasks.spawn(Arc::clone(&self.receiver).extend_buffered(hide_for));
        }
        while tasks.try_join_next().is_some() {}
        let mut state = self.receiver.state.lock();
        while let Some(poll) = state.next_poll(limit, self.receiver.receipts.has_outstanding()) {
            state.in_flight.push(poll);
            tasks.spawn(Arc::clone(&self.receiver).poll(poll, hide_for));
        }
    }

    /// Waits for the open polls, and makes the buffered messages that no fetch has taken visible in the queue again.
    ///
    /// A poll cannot be canceled. SQS keeps serving it after its connection has closed, and the messages that it gets
    /// would stay invisible, and block their FIFO groups, until their visibility timeout expires.
    pub(crate) async fn close(&self) -> Result<()> {
        let Receiver { state, poll_done, .. } = &*self.receiver;
        loop {
            let poll_done = poll_done.notified();
            if state.lock().in_flight.is_empty() {
                break;
            }
            poll_done.await;
        }
        let mut tasks = std::mem::take(&mut *self.tasks.lock());
        tasks.shutdown().await;
        let buffered = std::mem::take(&mut *state.lock()).buffered;
        let changes = buffered.into_iter().map(|delivery| (delivery.receipt, Duration::ZERO));
        let changes: Vec<_> = changes.collect();
        self.receiver.queue.set_visibility(&changes).await.into_iter().collect()
    }
}

impl Receiver {
    async fn poll(self: Arc<Self>, poll: Poll, hide_for: Duration) {
        let requested_at = Instant::now();
        // Catch panics, or this poll would count as in flight forever. The SDK can call application code, such as a
        // credentials provider.
        let received = AssertUnwindSafe(self.queue.receive(poll.count, poll.wait, hide_for)).catch_unwind();
        let panicked = |_| Err(Error::new(ErrorKind::Unavailable, "the client of SQS has panicked"));
        let response = received.await.unwrap_or_else(panicked).map(|messages| {
            let deliveries = messages.into_iter().map(|message| {
                let receipt = (self.receipts).issue(message.receipt_handle().unwrap_or_default(), requested_at);
                Delivery { message, receipt }
            });
            deliveries.collect()
        });
        self.state.lock().record_poll(poll, response);
        self.poll_done.notify_waiters();
    }

    /// Periodically extends the visibility timeout of buffered messages. The consumer extends only the messages that it
    /// has already fetched. Runs until aborted.
    async fn extend_buffered(self: Arc<Self>, hide_for: Duration) {
        // We stop extending a message when the consumer fetches it, and the consumer's first extension comes some time
        // later. Extend often, so that enough of the visibility timeout is left to cover that gap.
        let interval = hide_for / 4;
        sleep(interval).await;
        loop {
            let receipts = self.state.lock().receipts();
            let next = Instant::now() + interval;
            let extensions = receipts.iter().map(|receipt| self.visibility.extend(receipt, hide_for));
            let _ = timeout_at(next, join_all(extensions)).await;
            drop(receipts);
            sleep_until(next).await;
        }
    }
}

impl State {
    /// Returns the next poll to start, or `None` in these cases:
    ///
    /// - The buffered messages, plus those that running polls have requested, are enough to reach `limit`.
    /// - We already run as many concurrent polls as the queue's status allows.
    fn next_poll(&self, limit: FetchLimit, holds_messages: bool) -> Option<Poll> {
        let (parallel, wait) = match self.status {
            QueueStatus::HasMessages(parallel) => (parallel, SHORT_WAIT),
            QueueStatus::Empty if !holds_messages => (1, LONG_WAIT),
            QueueStatus::Empty | QueueStatus::Unknown | QueueStatus::Interrupted | QueueStatus::Failing(_) => {
                (1, SHORT_WAIT)
            }
        };
        let wanted = limit.messages.min((limit.bytes / self.largest_message.max(1)).max(1));
        let expected = self.buffered.len() + self.in_flight.iter().map(|poll| poll.count).sum::<usize>();
        // AWS charges per request, so normally ask for the maximum of ten messages, even if fewer are missing. But if
        // the consumer wants fewer than ten in total, its handlers are probably slow, and extra messages would sit in
        // our buffer. Then ask only for the missing number.
        let count = if wanted < MAX_BATCH_LEN {
            wanted.saturating_sub(expected)
        } else {
            MAX_BATCH_LEN
        };
        (expected < wanted && self.in_flight.len() < parallel).then_some(Poll { count, wait })
    }

    fn expects_more(&self, limit: FetchLimit) -> bool {
        let has_backlog = matches!(self.status, QueueStatus::HasMessages(MAX_CONCURRENT_RECEIVES));
        has_backlog && !self.in_flight.is_empty() && self.buffered.len() < limit.messages
    }

    fn record_poll(&mut self, poll: Poll, response: Result<Vec<Delivery>>) {
        if let Some(position) = self.in_flight.iter().position(|in_flight| *in_flight == poll) {
            self.in_flight.swap_remove(position);
        }
        let parallel = match self.status {
            QueueStatus::HasMessages(parallel) => parallel,
            _ => 1,
        };
        let has_succeeded = matches!(self.status, QueueStatus::Empty | QueueStatus::HasMessages(_));
        self.status = match &response {
            Err(error) if has_succeeded && error.is_retryable() => QueueStatus::Interrupted,
            Err(error) => QueueStatus::Failing(error.clone()),
            Ok(deliveries) if deliveries.is_empty() => QueueStatus::Empty,
            Ok(deliveries) if deliveries.len() < poll.count => QueueStatus::HasMessages((parallel - 1).max(1)),
            Ok(_) => QueueStatus::HasMessages((parallel * 2).min(MAX_CONCURRENT_RECEIVES)),
        };
        let deliveries = response.unwrap_or_default();
        self.largest_message = deliveries
            .iter()
            .map(Delivery::size)
            .max()
            .unwrap_or(self.largest_message);
        self.buffered.extend(deliveries);
    }

    /// Returns the result of the current fetch, or `None` if it should keep waiting for a poll.
    fn result(&mut self, limit: FetchLimit, is_past_deadline: bool) -> Option<Result<Vec<Delivery>>> {
        if !self.buffered.is_empty() {
            return Some(Ok(self.take(limit)));
        }
        match &self.status {
            // SQS has not responded to any poll yet, so keep waiting, even past the deadline. If we returned an empty
            // list, the consumer would conclude that SQS is reachable, which we do not know.
            QueueStatus::Unknown if !self.in_flight.is_empty() => None,
            _ if !is_past_deadline && !self.in_flight.is_empty() => None,
            QueueStatus::Failing(error) => Some(Err(error.clone())),
            _ => Some(Ok(Vec::new())),
        }
    }

    fn take(&mut self, limit: FetchLimit) -> Vec<Delivery> {
        let mut bytes = 0;
        let fitting = self.buffered.iter().take_while(|delivery| {
            bytes += delivery.size();
            bytes <= limit.bytes
        });
        let count = fitting.count().max(1).min(limit.messages);
        self.buffered.drain(..count).collect()
    }

    fn receipts(&self) -> Vec<Receipt> {
        self.buffered.iter().map(|delivery| delivery.receipt.clone()).collect()
    }
}
