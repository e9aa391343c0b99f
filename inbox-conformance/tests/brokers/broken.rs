//! A broker and publisher with one flaw. Like an AMQP client, it numbers the deliveries of each connection.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use inbox_conformance::async_trait;
use inbox_conformance::broker::{Fixture, Publishing};
use inbox_consumer::broker::{Log, LogPosition};
use inbox_consumer::{Broker, Committed, DeliveryOrder, Fetched, IdSource, MemoryBroker, Publisher};
use inbox_core::{Error, ErrorKind, Headers, Message, MessageId, Result};

use crate::broken_log::{BrokenLog, Messages, PARTITION};
use crate::memory::Memory;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Flaw {
    None,
    PayloadAsText,
    AlwaysSuspect,
    IgnoresLimit,
    WaitsForMessages,
    AcksOnFetch,
    AcksOnClose,
    ForgetsAcks,
    AcksEarlierOnes,
    IgnoresDelay,
    SleepsInNack,
    LimitsDeliveries,
    IgnoresExtend,
    FatalDisconnect,
    NeverReconnects,
    TrustsStaleTags,
    HeadersAsText,
    PanicsOnBinaryHeaders,
    InventsIds,
    TagAsMissingId,
    CountsNothing,
    CountsOnlyTheFirst,
    OnlyPromisesOrder,
    PublishesHashedId,
    KeepsCopiedId,
    ConfirmsEverything,
    RejectsWholeBatch,
    RejectionAsOutage,
    NoPositions,
    TagAsPosition,
    ReadsOtherOrigin,
    AcksOnRead,
    EndIgnoresLimit,
    ReadWaits,
    FloorAfterHighestAck,
    FloorAtLastAck,
    EndAtLastMessage,
    NeverOver,
    TagAsNumber,
    OwnsAllAcks,
}

pub(crate) struct Queue {
    flaw: Flaw,
    memory: Memory,
    /// Converts the messages for the log.
    twin: Memory,
    messages: Messages,
    disconnects: Arc<AtomicUsize>,
}

impl Queue {
    pub(crate) fn new(flaw: Flaw) -> Self {
        Self {
            flaw,
            memory: Memory::new(),
            twin: Memory(MemoryBroker::new()),
            messages: Messages::default(),
            disconnects: Arc::default(),
        }
    }
}

#[async_trait]
impl Fixture for Queue {
    type Broker = Broken;

    async fn connect(&self) -> Result<Broken> {
        Ok(Broken {
            flaw: self.flaw,
            inner: self.memory.connect().await?,
            disconnects: Arc::clone(&self.disconnects),
            connection: Mutex::default(),
            log: Arc::new(BrokenLog {
                flaw: self.flaw,
                queue: self.memory.connect().await?,
                messages: Arc::clone(&self.messages),
                is_closed: false.into(),
            }),
        })
    }

    async fn publish(&self, id: Option<&str>, headers: &Headers, payload: &[u8]) -> Result<()> {
        self.twin.publish(id, headers, payload).await?;
        let copy = self.twin.0.fetch(1).await?.remove(0);
        let mut kept = Fetched::new(copy.message, copy.receipt as u64);
        (kept.invalid, kept.message.published_at) = (copy.invalid, None);
        self.messages.lock().unwrap().push(kept);
        self.memory.publish(id, headers, payload).await
    }

    async fn disconnect(&self) -> Result<()> {
        self.disconnects.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    async fn publisher(&self) -> Result<Option<Publishing>> {
        Ok(Some(Publishing::new(self.connect().await?, "orders", "")))
    }
}

pub(crate) struct Broken {
    flaw: Flaw,
    inner: MemoryBroker,
    disconnects: Arc<AtomicUsize>,
    connection: Mutex<Connection>,
    log: Arc<BrokenLog>,
}

#[derive(Default)]
struct Connection {
    number: usize,
    /// The position of each delivery, by its tag.
    positions: Vec<usize>,
}

#[derive(Clone, Copy)]
pub(crate) struct Receipt {
    connection: usize,
    tag: usize,
}

fn lost(kind: ErrorKind) -> Error {
    Error::new(kind, "the connection is lost")
}

impl Broken {
    fn check_connection(&self) -> Result<()> {
        let mut connection = self.connection.lock().unwrap();
        let number = self.disconnects.load(Ordering::Relaxed);
        match self.flaw {
            _ if connection.number == number => return Ok(()),
            Flaw::FatalDisconnect => return Err(lost(ErrorKind::Broker)),
            Flaw::NeverReconnects => {}
            _ => {
                *connection = Connection {
                    number,
                    positions: Vec::new(),
                }
            }
        }
        Err(lost(ErrorKind::Unavailable))
    }

    fn position(&self, receipt: Receipt) -> Result<usize> {
        let connection = self.connection.lock().unwrap();
        if receipt.connection != connection.number && self.flaw != Flaw::TrustsStaleTags {
            return Err(lost(ErrorKind::Unavailable));
        }
        Ok(connection.positions[receipt.tag])
    }

    fn convert(&self, original: Fetched<usize>) -> Fetched<Receipt> {
        let mut connection = self.connection.lock().unwrap();
        let tag = connection.positions.len();
        connection.positions.push(original.receipt);
        let mut fetched = Fetched::new(
            original.message,
            Receipt {
                connection: connection.number,
                tag,
            },
        );
        (fetched.deliveries, fetched.invalid) = (original.deliveries, original.invalid);
        // The copy in the log has another time.
        fetched.message.published_at = None;
        let position = if self.flaw == Flaw::TagAsPosition {
            tag
        } else {
            original.receipt
        };
        fetched.position = (self.flaw != Flaw::NoPositions).then(|| LogPosition {
            partition: PARTITION.into(),
            position: position as u64,
        });
        let Message {
            id, headers, payload, ..
        } = &mut fetched.message;
        let as_text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        match self.flaw {
            Flaw::PayloadAsText => *payload = as_text(payload).into(),
            Flaw::HeadersAsText => *headers = headers.iter().map(|(name, value)| (name, as_text(value))).collect(),
            Flaw::PanicsOnBinaryHeaders => assert!(headers.iter().all(|(_, value)| value.is_ascii())),
            Flaw::AlwaysSuspect => fetched.is_suspect = true,
            Flaw::InventsIds => fetched.invalid = None,
            Flaw::TagAsMissingId if fetched.invalid.is_some() => *id = MessageId::new(format!("tag {tag}")).unwrap(),
            Flaw::TagAsNumber => fetched.number = Some(tag as u64 + 1),
            Flaw::CountsNothing => fetched.deliveries = 1,
            Flaw::CountsOnlyTheFirst if tag > 0 => fetched.deliveries = 1,
            _ => {}
        }
        fetched
    }

    async fn remove(&self, positions: impl IntoIterator<Item = usize>) -> Result<()> {
        let receipts = positions.into_iter().map(Committed::for_tests).collect();
        self.inner.ack_batch(receipts).await.into_iter().collect()
    }
}

#[async_trait]
impl Broker for Broken {
    type Receipt = Receipt;

    async fn fetch(&self, limit: usize) -> Result<Vec<Fetched<Receipt>>> {
        self.check_connection()?;
        while self.flaw == Flaw::WaitsForMessages && self.inner.unacknowledged() == 0 {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        let limit = if self.flaw == Flaw::IgnoresLimit { 100 } else { limit };
        let fetched = self.inner.fetch(limit).await?;
        for delivery in &fetched {
            if self.flaw == Flaw::AcksOnFetch || (self.flaw == Flaw::LimitsDeliveries && delivery.deliveries > 20) {
                self.remove([delivery.receipt]).await?;
            }
        }
        Ok(fetched.into_iter().map(|delivery| self.convert(delivery)).collect())
    }

    async fn ack(&self, delivery: Committed<Receipt>) -> Result<()> {
        let position = self.position(*delivery.receipt())?;
        match self.flaw {
            Flaw::ForgetsAcks => Ok(()),
            Flaw::AcksEarlierOnes => self.remove(0..=position).await,
            _ => self.remove([position]).await,
        }
    }

    async fn nack(&self, delivery: &Receipt, mut delay: Duration) -> Result<()> {
        match self.flaw {
            Flaw::IgnoresDelay => delay = Duration::ZERO,
            Flaw::SleepsInNack => tokio::time::sleep(std::mem::take(&mut delay)).await,
            _ => {}
        }
        self.inner.nack(&self.position(*delivery)?, delay).await
    }

    async fn extend(&self, delivery: &Receipt) -> Result<()> {
        match self.flaw {
            Flaw::IgnoresExtend => Ok(()),
            _ => self.inner.extend(&self.position(*delivery)?).await,
        }
    }

    fn ack_deadline(&self) -> Option<Duration> {
        self.inner.ack_deadline()
    }

    fn id_source(&self) -> Option<IdSource> {
        self.inner.id_source()
    }

    fn keep_order(&self) -> DeliveryOrder {
        match self.flaw {
            Flaw::OnlyPromisesOrder => DeliveryOrder::Kept,
            _ => self.inner.keep_order(),
        }
    }

    fn log(&self) -> Option<Arc<dyn Log>> {
        Some(Arc::<BrokenLog>::clone(&self.log))
    }

    async fn close(&self) -> Result<()> {
        self.log.is_closed.store(true, Ordering::Relaxed);
        let fetched = self.connection.lock().unwrap().positions.clone();
        match self.flaw {
            Flaw::AcksOnClose => self.remove(fetched).await,
            _ => Ok(()),
        }
    }
}

#[async_trait]
impl Publisher for Broken {
    async fn publish(&self, messages: &[&Message]) -> Vec<Result<()>> {
        let mut results = Vec::new();
        for &original in messages {
            let mut message = original.clone();
            match (self.flaw, original.headers.get("Message-Id")) {
                (Flaw::PublishesHashedId, _) => message.original_id = message.id.to_string(),
                (Flaw::KeepsCopiedId, Some(copied)) => message.original_id = copied.into(),
                _ => {}
            }
            let result = Publisher::publish(&self.inner, &[&message]).await.remove(0);
            results.push(match (self.flaw, result) {
                (Flaw::ConfirmsEverything, _) => Ok(()),
                (Flaw::RejectsWholeBatch, Err(error)) => return vec![Err(error); messages.len()],
                (Flaw::RejectionAsOutage, Err(_)) => Err(lost(ErrorKind::Unavailable)),
                (_, result) => result,
            });
        }
        results
    }
}
