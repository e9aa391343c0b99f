//! A broker whose log is the same in every run. This file also compiles with the commit 6abc485.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use inbox_consumer::broker::{Excerpt, Log, LogPosition, LogProgress};
use inbox_consumer::{Broker, Committed, FetchLimit, Fetched, IdSource};
use inbox_core::uuid::Uuid;
use inbox_core::{Message, MessageId, Result, async_trait};

pub(crate) const SUBSCRIPTION: &str = "billing";
pub(crate) const PARTITION: &str = "orders/0";

/// A filter. It selects the messages at even positions.
pub(crate) const EVEN: &str = "even";

pub(crate) fn id_at(position: u64) -> MessageId {
    MessageId::new(format!("order-{position}")).unwrap()
}

pub(crate) fn position_of(message: &Message) -> u64 {
    message.original_id.strip_prefix("order-").unwrap().parse().unwrap()
}

fn stored(position: u64) -> Message {
    let mut message = Message::new(id_at(position), []);
    message.original_id = format!("order-{position}");
    message.subject = if position % 2 == 0 { EVEN } else { "odd" }.into();
    // The four messages after a fixture's end were published after the fixture was written.
    let is_new = (12..16).contains(&position);
    let seconds = if is_new { 4_000_000_000 } else { 1_700_000_000 };
    message.published_at = Some(SystemTime::UNIX_EPOCH + Duration::from_secs(seconds + position));
    message
}

/// The only client of a subscription that has begun at position zero. It owns the partition, as with Kafka.
#[derive(Clone)]
pub(crate) struct Client {
    /// From the subscription's floor at the start to the end of the log.
    positions: Range<u64>,
    /// The client gets no messages from this position on.
    pub(crate) stalls_at: u64,
    filter: &'static str,
    tenure: String,
    state: Arc<Mutex<State>>,
}

struct State {
    next: u64,
    unacknowledged: BTreeSet<u64>,
    is_closed: bool,
}

impl State {
    fn floor(&self) -> u64 {
        self.unacknowledged.first().copied().unwrap_or(self.next)
    }
}

impl Client {
    /// The log ends with `positions`, and the earlier ones are acknowledged. An empty filter selects all messages.
    pub(crate) fn new(positions: Range<u64>, filter: &'static str) -> Self {
        let state = State {
            next: positions.start,
            unacknowledged: BTreeSet::new(),
            is_closed: false,
        };
        Self {
            stalls_at: positions.end,
            positions,
            filter,
            tenure: Uuid::new_v4().to_string(),
            state: Arc::new(Mutex::new(state)),
        }
    }

    pub(crate) fn is_drained(&self) -> bool {
        self.state.lock().unwrap().floor() == self.stalls_at
    }

    fn selected(&self, position: u64) -> Option<Fetched<u64>> {
        let message = stored(position);
        (self.filter.is_empty() || message.subject == self.filter).then(|| Fetched::new(message, position))
    }
}

#[async_trait]
impl Broker for Client {
    type Receipt = u64;

    async fn fetch(&self, limit: usize) -> Result<Vec<Fetched<u64>>> {
        tokio::time::sleep(Duration::from_millis(10)).await;
        let (mut state, mut fetched) = (self.state.lock().unwrap(), Vec::new());
        while state.next < self.stalls_at && fetched.len() < limit {
            let position = state.next;
            state.next += 1;
            if let Some(mut delivery) = self.selected(position) {
                let partition = PARTITION.into();
                delivery.position = Some(LogPosition { partition, position });
                state.unacknowledged.insert(position);
                fetched.push(delivery);
            }
        }
        Ok(fetched)
    }

    async fn ack(&self, delivery: Committed<u64>) -> Result<()> {
        self.state.lock().unwrap().unacknowledged.remove(delivery.receipt());
        Ok(())
    }

    async fn nack(&self, position: &u64, _: Duration) -> Result<()> {
        panic!("the consumer has returned the message at {position}")
    }

    async fn extend(&self, _: &u64) -> Result<()> {
        Ok(())
    }

    fn ack_deadline(&self) -> Option<Duration> {
        None
    }

    fn id_source(&self) -> Option<IdSource> {
        None
    }

    fn source(&self) -> Option<String> {
        Some("the topic orders".into())
    }

    fn log(&self) -> Option<Arc<dyn Log>> {
        Some(Arc::new(self.clone()))
    }

    async fn close(&self) -> Result<()> {
        self.state.lock().unwrap().is_closed = true;
        Ok(())
    }
}

#[async_trait]
impl Log for Client {
    fn subscription(&self) -> String {
        SUBSCRIPTION.into()
    }

    async fn progress(&self) -> Result<Vec<LogProgress>> {
        let state = self.state.lock().unwrap();
        let mut progress = LogProgress::new(PARTITION, &self.tenure, state.floor());
        (progress.delivered_until, progress.shared_until) = (state.next, self.positions.start);
        (progress.since, progress.filter, progress.is_over) = (Some(0), self.filter.into(), state.is_closed);
        Ok(vec![progress])
    }

    async fn read(&self, _: &str, positions: Range<u64>, limit: FetchLimit) -> Result<Excerpt> {
        let end = positions.end.min(positions.start.saturating_add(limit.messages as u64));
        let present = positions.start..end.min(self.positions.end);
        Ok(Excerpt::new(present.filter_map(|at| self.selected(at)).collect(), end))
    }

    async fn end(&self, _: &str) -> Result<u64> {
        Ok(self.positions.end)
    }

    async fn message_at(&self, _: &str, position: u64) -> Result<Option<Message>> {
        Ok((position < self.positions.end).then(|| stored(position)))
    }

    fn selects(&self, filter: &str, subject: &str) -> Option<bool> {
        Some(filter.is_empty() || filter == subject)
    }
}
