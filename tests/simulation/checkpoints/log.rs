//! A broker with one log and one subscription, which an operator can move.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use inbox_consumer::broker::{Excerpt, Log, LogPosition, LogProgress};
use inbox_consumer::{Broker, Committed, FetchLimit, Fetched};
use inbox_core::{Error, ErrorKind, Message, MessageId, Result, async_trait};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

const ROUND_TRIP: Duration = Duration::from_millis(2);
const ACK_DEADLINE: Duration = Duration::from_secs(3);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Kind {
    /// Clients share the log, and each ack counts, as with JetStream.
    #[default]
    Shared,
    /// The latest client owns the log, and begins at the floor, as with Kafka.
    Owned,
}

#[derive(Default)]
pub(super) struct Server {
    kind: Kind,
    /// The ids of the messages.
    pub(super) log: Vec<String>,
    /// The messages below this position are deleted.
    pub(super) first: u64,
    pub(super) compacted: Range<u64>,
    /// The end of the ids that the subscription gets.
    pub(super) filter: &'static str,
    pub(super) subscription: &'static str,
    pub(super) since: Option<u64>,
    tenure: u32,
    tenure_began_at: u64,
    next: u64,
    /// Since the last move.
    pub(super) deliveries: u64,
    /// When each unacknowledged message is due again.
    open: BTreeMap<u64, Instant>,
    pub(super) drops_acks: bool,
    pub(super) is_work_queue: bool,
    pub(super) read_refusal: Option<ErrorKind>,
}

impl Server {
    pub(super) fn new(kind: Kind) -> Arc<Mutex<Self>> {
        Arc::new(Mutex::new(Self {
            kind,
            since: Some(0),
            subscription: "billing",
            ..Self::default()
        }))
    }

    pub(super) fn floor(&self) -> u64 {
        self.open.keys().next().copied().unwrap_or(self.next)
    }

    pub(super) fn is_drained(&self) -> bool {
        self.floor() >= self.log.len() as u64
    }

    /// Moves the subscription, as an operator does.
    pub(super) fn move_to(&mut self, position: u64) {
        self.since = Some(position);
        self.move_without_a_record_to(position);
    }

    /// The same as JetStream's reset does it.
    pub(super) fn move_without_a_record_to(&mut self, position: u64) {
        self.deliveries = 0;
        self.restart_at(position);
    }

    /// Redelivers nothing for a while.
    pub(super) fn postpone(&mut self, time: Duration) {
        self.open.values_mut().for_each(|due| *due = Instant::now() + time);
    }

    fn restart_at(&mut self, position: u64) {
        (self.next, self.tenure_began_at) = (position, position);
        self.tenure += 1;
        self.open.clear();
    }

    /// Its subject is its id.
    fn stored(&self, position: u64) -> Option<Message> {
        let id = self.log.get(usize::try_from(position).unwrap())?;
        let mut message = Message::new(MessageId::new(id).unwrap(), []);
        (message.original_id, message.subject) = (id.clone(), id.clone());
        (position >= self.first && !self.compacted.contains(&position)).then_some(message)
    }

    fn message<R>(&self, position: u64, receipt: R) -> Option<Fetched<R>> {
        let selected = self
            .stored(position)
            .filter(|message| message.subject.ends_with(self.filter));
        selected.map(|message| Fetched::new(message, receipt))
    }
}

#[derive(Clone)]
pub(super) struct Client {
    server: Arc<Mutex<Server>>,
    is_closed: Arc<AtomicBool>,
}

impl Client {
    pub(super) fn new(server: &Arc<Mutex<Server>>) -> Self {
        let mut locked = server.lock();
        if locked.kind == Kind::Owned {
            let floor = locked.floor();
            locked.restart_at(floor);
        }
        Self {
            server: Arc::clone(server),
            is_closed: Arc::default(),
        }
    }

    async fn ask(&self) -> Result<()> {
        sleep(ROUND_TRIP).await;
        let refusal = self.server.lock().read_refusal;
        refusal.map_or(Ok(()), |kind| Err(Error::new(kind, "test: cannot read the log")))
    }
}

#[async_trait]
impl Broker for Client {
    /// The tenure and the position.
    type Receipt = (u32, u64);

    async fn fetch(&self, limit: usize) -> Result<Vec<Fetched<Self::Receipt>>> {
        sleep(ROUND_TRIP).await;
        let (server, now) = (&mut *self.server.lock(), Instant::now());
        let due: Vec<u64> = server
            .open
            .iter()
            .filter(|(_, due)| **due <= now)
            .map(|(at, _)| *at)
            .collect();
        let mut fetched = Vec::new();
        for position in due.into_iter().chain(server.next..server.log.len() as u64) {
            if fetched.len() == limit {
                break;
            }
            server.next = server.next.max(position + 1);
            server.open.remove(&position);
            if let Some(mut delivery) = server.message(position, (server.tenure, position)) {
                delivery.position = Some(LogPosition {
                    partition: "orders".into(),
                    position,
                });
                server.open.insert(position, now + ACK_DEADLINE);
                server.deliveries += 1;
                delivery.number = (server.kind == Kind::Shared).then_some(server.deliveries);
                fetched.push(delivery);
            }
        }
        Ok(fetched)
    }

    async fn ack(&self, delivery: Committed<Self::Receipt>) -> Result<()> {
        sleep(ROUND_TRIP).await;
        let (mut server, (tenure, position)) = (self.server.lock(), delivery.receipt());
        if *tenure == server.tenure && !server.drops_acks {
            server.open.remove(position);
            if server.is_work_queue {
                server.first = server.floor();
            }
        }
        Ok(())
    }

    async fn nack(&self, (_, position): &Self::Receipt, delay: Duration) -> Result<()> {
        self.server
            .lock()
            .open
            .entry(*position)
            .and_modify(|due| *due = Instant::now() + delay);
        Ok(())
    }

    async fn extend(&self, receipt: &Self::Receipt) -> Result<()> {
        self.nack(receipt, ACK_DEADLINE).await
    }

    fn ack_deadline(&self) -> Option<Duration> {
        Some(ACK_DEADLINE)
    }

    fn source(&self) -> Option<String> {
        Some(format!("the subscription {}", self.subscription()))
    }

    fn log(&self) -> Option<Arc<dyn Log>> {
        Some(Arc::new(self.clone()))
    }

    async fn close(&self) -> Result<()> {
        self.is_closed.store(true, Ordering::Relaxed);
        Ok(())
    }
}

#[async_trait]
impl Log for Client {
    fn subscription(&self) -> String {
        self.server.lock().subscription.into()
    }

    async fn progress(&self) -> Result<Vec<LogProgress>> {
        sleep(ROUND_TRIP).await;
        let server = self.server.lock();
        let mut progress = LogProgress::new("orders", server.tenure.to_string(), server.floor());
        progress.delivered_until = server.next;
        progress.shared_until = match server.kind {
            Kind::Shared => server.next,
            Kind::Owned => server.tenure_began_at,
        };
        progress.since = server.since;
        progress.deliveries = (server.kind == Kind::Shared).then_some(server.deliveries);
        progress.last_number = progress.deliveries;
        progress.filter = server.filter.into();
        progress.is_over = self.is_closed.load(Ordering::Relaxed);
        Ok(vec![progress])
    }

    async fn read(&self, _: &str, positions: Range<u64>, _: FetchLimit) -> Result<Excerpt> {
        // Small, so that gaps take several steps.
        const MOST: u64 = 16;
        self.ask().await?;
        let server = self.server.lock();
        let start = server.first.clamp(positions.start, positions.end);
        let end = positions.end.min(start + MOST);
        let mut excerpt = Excerpt::new((start..end).filter_map(|at| server.message(at, at)).collect(), end);
        excerpt.deleted = start - positions.start;
        Ok(excerpt)
    }

    async fn end(&self, _: &str) -> Result<u64> {
        self.ask().await?;
        Ok(self.server.lock().log.len() as u64)
    }

    async fn message_at(&self, _: &str, position: u64) -> Result<Option<Message>> {
        self.ask().await?;
        Ok(self.server.lock().stored(position))
    }

    fn selects(&self, filter: &str, subject: &str) -> Option<bool> {
        Some(subject.ends_with(filter))
    }
}
