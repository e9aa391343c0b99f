//! [`Acknowledger`]: keeps the receipts of open deliveries, and answers the broker off the workers' path.

mod receipts;
pub(crate) mod sightings;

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
use crate::engine::acks::receipts::Receipts;
use crate::engine::acks::sightings::{Sighting, Sightings};
use crate::engine::counts::LiveCounts;
use crate::engine::job::DeliveryNumber;
use crate::engine::job::log::Label;

/// How long acks wait for more acks, if other messages are being processed.
const LINGER: Duration = Duration::from_millis(2);

/// How long they wait if the workers have enough messages, so that nothing waits for the broker.
const BUSY_LINGER: Duration = Duration::from_millis(10);

/// This many acks are sent without waiting for more.
const FULL_BATCH: usize = 100;

/// While this many acks wait, the consumer fetches nothing.
const MAX_BACKLOG: usize = 500;

/// The time limit for the confirmation of a batch.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(30);

/// What the broker learns about a delivery.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Reply {
    /// Only for a message with a committed record.
    Ack,
    /// The broker redelivers the message after this time.
    Nack(Duration),
    /// Nothing, because the broker has taken the delivery back.
    None,
}

pub(crate) struct Acknowledger {
    broker: Arc<AnyBroker>,
    counts: LiveCounts,
    state: Mutex<State>,
    has_replies: Notify,
    is_urgent: Notify,
    backlog_drained: Notify,
    /// Held while replies are on their way.
    sending: tokio::sync::Mutex<()>,
}

struct State {
    open: Receipts<Open>,
    acks: Vec<(Committed<AnyReceipt>, Label)>,
    nacks: Vec<(AnyReceipt, Duration, Label)>,
    observers: Vec<Weak<Sightings>>,
}

impl State {
    fn open_up_to(&self, newest: DeliveryNumber) -> Vec<AnyReceipt> {
        let receipts = self.open.up_to(newest).filter_map(|open| match open {
            Open::Broker(receipt, _) => Some(receipt.clone()),
            Open::Reread(_) => None,
        });
        receipts.collect()
    }

    /// Ends all deliveries in one step, so that none also gets the reply of a worker that is being cancelled.
    fn take_open(&mut self) -> Vec<AnyReceipt> {
        let receipts = self.open_up_to(self.open.newest());
        let sightings = self.open.up_to(self.open.newest()).filter_map(|open| match open {
            Open::Broker(_, sighting) => sighting.clone(),
            Open::Reread(_) => None,
        });
        self.show(&sightings.collect::<Vec<_>>());
        self.open.clear();
        receipts
    }

    fn show(&self, sightings: &[Sighting]) {
        for observer in self.observers.iter().filter_map(Weak::upgrade) {
            observer.add(sightings);
        }
    }
}

/// Who waits for the reply to a delivery.
enum Open {
    Broker(AnyReceipt, Option<Sighting>),
    /// The message was read again. The broker has its ack already, so this one goes to whoever has read it.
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
            has_replies: Notify::new(),
            is_urgent: Notify::new(),
            backlog_drained: Notify::new(),
            sending: tokio::sync::Mutex::new(()),
        }
    }

    /// Returns a list that gets the sighting of each delivery at its reply, before the broker learns of that.
    pub(crate) fn observe(&self) -> Arc<Sightings> {
        let sightings = Arc::default();
        self.state.lock().observers.push(Arc::downgrade(&sightings));
        sightings
    }

    /// Keeps the receipt of a delivery until its reply.
    pub(crate) fn open(&self, receipt: AnyReceipt, sighting: Option<Sighting>) -> DeliveryNumber {
        self.state.lock().open.insert(Open::Broker(receipt, sighting))
    }

    /// Tells `acked` of the message's ack. Drops it after any other reply.
    pub(crate) fn open_reread(&self, acked: oneshot::Sender<()>) -> DeliveryNumber {
        self.state.lock().open.insert(Open::Reread(acked))
    }

    pub(crate) fn is_current(&self, number: DeliveryNumber) -> bool {
        self.state.lock().open.get(number).is_some_and(|open| match open {
            Open::Broker(receipt, _) => self.broker.is_current(receipt),
            Open::Reread(_) => true,
        })
    }

    pub(crate) fn has_room(&self) -> bool {
        let state = self.state.lock();
        state.acks.len() + state.nacks.len() < MAX_BACKLOG
    }

    /// Waits until there is [room](Self::has_room) again, after there was none.
    pub(crate) async fn drained(&self) {
        self.backlog_drained.notified().await;
    }

    /// Queues replies, and returns at once.
    pub(crate) fn reply(&self, replies: Vec<(DeliveryNumber, Reply, Label)>) {
        let mut state = self.state.lock();
        state.acks.reserve(replies.len());
        let mut sightings = Vec::new();
        for (number, reply, label) in replies {
            let is_acked = matches!(reply, Reply::Ack);
            match state.open.remove(number) {
                Some(Open::Broker(receipt, sighting)) => {
                    sightings.extend(sighting.map(|sighting| Sighting { is_acked, ..sighting }));
                    match reply {
                        Reply::Ack => state.acks.push((Committed::new(receipt), label)),
                        Reply::Nack(delay) => state.nacks.push((receipt, delay, label)),
                        Reply::None => {}
                    }
                }
                Some(Open::Reread(acked)) if is_acked => drop(acked.send(())),
                Some(Open::Reread(_)) | None => {}
            }
        }
        state.show(&sightings);
        if state.acks.len() + state.nacks.len() > 0 {
            self.has_replies.notify_one();
        }
        if state.acks.len() >= FULL_BATCH {
            self.hurry();
        }
    }

    /// Shortens the wait for more acks. A broker may deliver nothing until it has them.
    pub(crate) fn hurry(&self) {
        self.is_urgent.notify_one();
    }

    /// Sends the queued replies, in an endless loop.
    pub(crate) async fn keep_sending(self: Arc<Self>) {
        loop {
            self.has_replies.notified().await;
            if self.expects_more() {
                let earliest = Instant::now() + LINGER;
                let _ = timeout(BUSY_LINGER, self.is_urgent.notified()).await;
                sleep_until(earliest).await;
            }
            self.flush().await;
        }
    }

    fn expects_more(&self) -> bool {
        let state = self.state.lock();
        !state.open.is_empty() && state.acks.len() < FULL_BATCH
    }

    /// Sends the queued replies, and waits until the broker has confirmed them and all earlier ones.
    pub(crate) async fn flush(&self) {
        let _sending = self.sending.lock().await;
        let (acks, mut labels): (Vec<_>, Vec<_>) = mem::take(&mut self.state.lock().acks).into_iter().unzip();
        let nacks = mem::take(&mut self.state.lock().nacks);
        labels.extend(nacks.iter().map(|(.., label)| label.clone()));
        if labels.len() >= MAX_BACKLOG {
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
            Err(_elapsed) => vec![Err(Error::new(ErrorKind::Unavailable, "the broker did not answer")); labels.len()],
        };
        for (result, label) in results.iter().zip(&labels) {
            if let Err(error) = result {
                self.counts.unconfirmed(label, error);
            }
        }
    }

    /// Extends the deadlines of open deliveries, in an endless loop.
    pub(crate) async fn keep_extending(self: Arc<Self>) {
        let Some(deadline) = self.broker.ack_deadline() else {
            return;
        };
        let pause = (deadline / 3).max(Duration::from_millis(10));
        // Pauses count from the request, so that the next one is in time even if this one gets no answer.
        let mut asked_at = Instant::now();
        loop {
            // Skip the newest deliveries. A fast consumer has thousands, and finishes them long before their deadline.
            sleep((pause / 10 * 9).saturating_sub(asked_at.elapsed())).await;
            let newest = self.state.lock().open.newest();
            sleep(pause / 10).await;
            let open = self.state.lock().open_up_to(newest);
            asked_at = Instant::now();
            let extended = timeout(pause, join_all(open.iter().map(|receipt| self.broker.extend(receipt)))).await;
            if let Some(error) = extended.into_iter().flatten().find_map(Result::err) {
                tracing::debug!(%error, "cannot extend the deadline of a message");
            }
        }
    }

    /// Sends the last replies, returns all open deliveries to the broker, and closes it.
    pub(crate) async fn close(&self) {
        let open = self.state.lock().take_open();
        let returned = join_all(open.iter().map(|receipt| self.broker.nack(receipt, Duration::ZERO)));
        join(self.flush(), returned).await;
        if let Err(error) = self.broker.close().await {
            tracing::warn!(
                error = format!("{error:#}"),
                "cannot close the broker; it may redeliver messages"
            );
        }
    }
}
