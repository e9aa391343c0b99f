//! [`Polls`]: receives messages in the background, and keeps them hidden until a fetch takes them.
//!
//! A poll outlasts its fetch, because the consumer waits for a fetch at its shutdown. But only a fetch begins one. So
//! while the store is down or the group is paused, no receive counts are used up.
//!
//! No message that has arrived is ever dropped or passed over, even if SQS has given it to another process since. Each
//! answer of a FIFO queue begins with the oldest messages of its groups, so this keeps their order.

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

use crate::connection::queue::{BATCH, PARALLEL_RECEIVES, Queue};
use crate::delivery::convert::Delivery;
use crate::delivery::receipt::{Receipt, Receipts};
use crate::delivery::visibility::Visibility;

/// How long a poll of an idle consumer waits for a message. SQS allows no more.
const LONG_WAIT: Duration = Duration::from_secs(20);

/// How long other polls wait. SQS can give messages to a poll that was abandoned, so a shutdown waits for these.
const SHORT_WAIT: Duration = Duration::from_secs(1);

/// How long a fetch waits for a message.
const FETCH_WAIT: Duration = Duration::from_millis(500);

/// How long a fetch collects answers from a backlog. With one answer per fetch, each transaction would have ten
/// messages.
const GATHER_TIME: Duration = Duration::from_millis(30);

pub(crate) struct Polls {
    receiver: Arc<Receiver>,
    /// The open polls, and the task that keeps messages hidden. Dropping the set ends them.
    tasks: Mutex<JoinSet<()>>,
}

/// What the tasks of the polls share with the fetches.
struct Receiver {
    queue: Arc<Queue>,
    visibility: Arc<Visibility>,
    receipts: Receipts,
    state: Mutex<State>,
    answered: Notify,
}

#[derive(Default)]
struct State {
    flow: Flow,
    open: Vec<Poll>,
    arrived: VecDeque<Delivery>,
    /// The bytes of the largest message in the latest answer that had any.
    largest: usize,
}

/// What the latest answer has shown.
#[derive(Default)]
enum Flow {
    #[default]
    Unknown,
    /// One poll has failed after others had worked. That is no outage yet.
    Interrupted,
    Failing(Error),
    Empty,
    /// The queue has messages for this many polls at a time.
    Flowing(usize),
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct Poll {
    count: usize,
    wait: Duration,
}

impl Polls {
    pub(crate) fn new(queue: Arc<Queue>, visibility: Arc<Visibility>) -> Self {
        let receiver = Receiver {
            queue,
            visibility,
            receipts: Receipts::default(),
            state: Mutex::default(),
            answered: Notify::new(),
        };
        Self {
            receiver: Arc::new(receiver),
            tasks: Mutex::default(),
        }
    }

    /// Waits briefly for messages, which are hidden for `hiding`. Cancel safe.
    pub(crate) async fn fetch(&self, limit: FetchLimit, hiding: Duration) -> Result<Vec<Delivery>> {
        let deadline = Instant::now() + FETCH_WAIT;
        let _ = timeout(GATHER_TIME, self.gather(limit, hiding)).await;
        loop {
            let answered = self.receiver.answered.notified();
            let is_late = Instant::now() >= deadline;
            if let Some(result) = self.receiver.state.lock().result(limit, is_late) {
                return result;
            }
            if is_late {
                answered.await;
            } else {
                let _ = timeout_at(deadline, answered).await;
            }
        }
    }

    /// Begins polls, and replaces them for as long as the queue has a backlog and the limit has room.
    async fn gather(&self, limit: FetchLimit, hiding: Duration) {
        loop {
            let answered = self.receiver.answered.notified();
            self.begin(limit, hiding);
            if !self.receiver.state.lock().expects_more(limit) {
                return;
            }
            answered.await;
        }
    }

    fn begin(&self, limit: FetchLimit, hiding: Duration) {
        let mut tasks = self.tasks.lock();
        if tasks.is_empty() {
            tasks.spawn(Arc::clone(&self.receiver).keep_hiding(hiding));
        }
        while tasks.try_join_next().is_some() {}
        let mut state = self.receiver.state.lock();
        while let Some(poll) = state.next_poll(limit, self.receiver.receipts.any()) {
            state.open.push(poll);
            tasks.spawn(Arc::clone(&self.receiver).poll(poll, hiding));
        }
    }

    /// Ends the polls, and returns the messages that no fetch has taken to the queue.
    pub(crate) async fn close(&self) -> Result<()> {
        let Receiver { state, answered, .. } = &*self.receiver;
        let short_polls = async {
            loop {
                let answered = answered.notified();
                if state.lock().open.iter().all(|poll| poll.wait == LONG_WAIT) {
                    return;
                }
                answered.await;
            }
        };
        let _ = timeout(SHORT_WAIT + FETCH_WAIT, short_polls).await;
        let mut tasks = std::mem::take(&mut *self.tasks.lock());
        tasks.shutdown().await;
        let arrived = std::mem::take(&mut *state.lock()).arrived;
        let changes = arrived.into_iter().map(|delivery| (delivery.receipt, Duration::ZERO));
        let changes: Vec<_> = changes.collect();
        self.receiver.queue.hide(&changes).await.into_iter().collect()
    }
}

impl Receiver {
    async fn poll(self: Arc<Self>, poll: Poll, hiding: Duration) {
        let asked_at = Instant::now();
        // Catch a panic, or the poll would count as open for ever. The client runs the application's code, such as for
        // credentials.
        let received = AssertUnwindSafe(self.queue.receive(poll.count, poll.wait, hiding)).catch_unwind();
        let panicked = |_| Err(Error::new(ErrorKind::Unavailable, "the client of SQS has panicked"));
        let answer = received.await.unwrap_or_else(panicked).map(|messages| {
            let deliveries = messages.into_iter().map(|message| {
                let receipt = (self.receipts).issue(message.receipt_handle().unwrap_or_default(), asked_at);
                Delivery { message, receipt }
            });
            deliveries.collect()
        });
        self.state.lock().note(poll, answer);
        self.answered.notify_waiters();
    }

    /// Extends the messages that the consumer does not know yet, in an endless loop.
    async fn keep_hiding(self: Arc<Self>, hiding: Duration) {
        // Extend often enough that a message has time left for the consumer's first extension.
        let pause = hiding / 4;
        sleep(pause).await;
        loop {
            let receipts = self.state.lock().receipts();
            let next = Instant::now() + pause;
            let extensions = receipts.iter().map(|receipt| self.visibility.extend(receipt, hiding));
            let _ = timeout_at(next, join_all(extensions)).await;
            drop(receipts);
            sleep_until(next).await;
        }
    }
}

impl State {
    /// Returns another poll, if the limit has room for its messages and the queue seems to have them.
    fn next_poll(&self, limit: FetchLimit, holds_messages: bool) -> Option<Poll> {
        let (parallel, wait) = match self.flow {
            Flow::Flowing(parallel) => (parallel, SHORT_WAIT),
            Flow::Empty if !holds_messages => (1, LONG_WAIT),
            Flow::Empty | Flow::Unknown | Flow::Interrupted | Flow::Failing(_) => (1, SHORT_WAIT),
        };
        let wanted = limit.messages.min((limit.bytes / self.largest.max(1)).max(1));
        let expected = self.arrived.len() + self.open.iter().map(|poll| poll.count).sum::<usize>();
        // A full request costs no more than one for the rest. A low limit is kept, because its handlers may be slow.
        let count = if wanted < BATCH {
            wanted.saturating_sub(expected)
        } else {
            BATCH
        };
        (expected < wanted && self.open.len() < parallel).then_some(Poll { count, wait })
    }

    fn expects_more(&self, limit: FetchLimit) -> bool {
        let has_backlog = matches!(self.flow, Flow::Flowing(PARALLEL_RECEIVES));
        has_backlog && !self.open.is_empty() && self.arrived.len() < limit.messages
    }

    fn note(&mut self, poll: Poll, answer: Result<Vec<Delivery>>) {
        if let Some(position) = self.open.iter().position(|open| *open == poll) {
            self.open.swap_remove(position);
        }
        let parallel = match self.flow {
            Flow::Flowing(parallel) => parallel,
            _ => 1,
        };
        let has_worked = matches!(self.flow, Flow::Empty | Flow::Flowing(_));
        self.flow = match &answer {
            Err(error) if has_worked && error.is_retryable() => Flow::Interrupted,
            Err(error) => Flow::Failing(error.clone()),
            Ok(deliveries) if deliveries.is_empty() => Flow::Empty,
            Ok(deliveries) if deliveries.len() < poll.count => Flow::Flowing((parallel - 1).max(1)),
            Ok(_) => Flow::Flowing((parallel * 2).min(PARALLEL_RECEIVES)),
        };
        let deliveries = answer.unwrap_or_default();
        self.largest = deliveries.iter().map(Delivery::size).max().unwrap_or(self.largest);
        self.arrived.extend(deliveries);
    }

    /// Returns what a fetch returns now, or `None` if it waits for an answer.
    fn result(&mut self, limit: FetchLimit, is_late: bool) -> Option<Result<Vec<Delivery>>> {
        if !self.arrived.is_empty() {
            return Some(Ok(self.take(limit)));
        }
        match &self.flow {
            // An empty list would say that SQS works.
            Flow::Unknown if !self.open.is_empty() => None,
            _ if !is_late && !self.open.is_empty() => None,
            Flow::Failing(error) => Some(Err(error.clone())),
            _ => Some(Ok(Vec::new())),
        }
    }

    fn take(&mut self, limit: FetchLimit) -> Vec<Delivery> {
        let mut bytes = 0;
        let fitting = self.arrived.iter().take_while(|delivery| {
            bytes += delivery.size();
            bytes <= limit.bytes
        });
        let count = fitting.count().max(1).min(limit.messages);
        self.arrived.drain(..count).collect()
    }

    fn receipts(&self) -> Vec<Receipt> {
        self.arrived.iter().map(|delivery| delivery.receipt.clone()).collect()
    }
}
