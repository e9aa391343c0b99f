//! What goes into a run, and what comes out. The payload of each message is its number, from which its key follows.

use std::collections::HashSet;
use std::ops::Range;
use std::sync::{Mutex, MutexGuard, PoisonError};

use inbox::kafka::KafkaPublisher;
use inbox::kafka::rdkafka::ClientConfig;
use inbox::uuid::Uuid;
use inbox::{Message, MessageId, NewMessage, Publisher, async_trait};
use inbox_benches::ledgers::Result;
use inbox_test_servers::shared_kafka;

const KEYS: u64 = 200;

fn key(number: u64) -> String {
    format!("customer-{}", number % KEYS)
}

pub(crate) fn number(payload: &[u8]) -> Result<u64> {
    Ok(std::str::from_utf8(payload)?.parse()?)
}

/// Its id is random, so that the outbox does not hide a repeated effect.
pub(crate) fn outgoing(number: u64) -> Result<NewMessage> {
    let mut message = NewMessage::new(Uuid::new_v4().to_string(), number.to_string())?.subject("invoices");
    message.ordering_key = Some(key(number));
    Ok(message)
}

pub(crate) fn kafka_config() -> ClientConfig {
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", shared_kafka().address());
    config
}

/// The producer of the consumers' topic.
pub(crate) struct Orders {
    topic: String,
    publisher: KafkaPublisher,
    numbers: Range<u64>,
}

impl Orders {
    pub(crate) fn new(topic: &str, first_number: u64) -> Result<Self> {
        Ok(Self {
            topic: topic.into(),
            publisher: KafkaPublisher::new(&kafka_config())?,
            numbers: first_number..first_number,
        })
    }

    pub(crate) const fn sent(&self) -> u64 {
        self.numbers.end - self.numbers.start
    }

    /// Sends orders until there are `total`.
    pub(crate) async fn fill_to(&mut self, total: u64) -> Result {
        let mut orders = Vec::new();
        while self.sent() < total {
            let number = self.numbers.end;
            let id = format!("order-{number}");
            let mut order = Message::new(MessageId::new(&id)?, number.to_string());
            order.original_id = id;
            order.subject.clone_from(&self.topic);
            order.headers.push(Message::KEY_HEADER, key(number));
            orders.push(order);
            self.numbers.end += 1;
        }
        let answers = self.publisher.publish(&Vec::from_iter(&orders)).await;
        Ok(answers.into_iter().collect::<inbox::Result<()>>()?)
    }
}

/// The relays' broker, which confirms at once, and drops the copies of a message.
#[derive(Default)]
pub(crate) struct Destination(Mutex<Received>);

#[derive(Default)]
struct Received {
    ids: HashSet<MessageId>,
    payloads: Vec<Vec<u8>>,
}

impl Destination {
    fn received(&self) -> MutexGuard<'_, Received> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn count(&self) -> u64 {
        self.received().ids.len() as u64
    }

    /// Checks that each number below `end` has arrived once, and in the order of its key.
    pub(crate) fn verify(&self, end: u64) -> Result {
        let mut expected: Vec<u64> = (0..KEYS).collect();
        for payload in &self.received().payloads {
            let number = number(payload)?;
            let next = &mut expected[usize::try_from(number % KEYS)?];
            if number != *next {
                return Err(format!("message {number} was published in the place of {next}").into());
            }
            *next += KEYS;
        }
        let missing = expected.into_iter().find(|next| *next < end);
        missing.map_or(Ok(()), |number| {
            Err(format!("message {number} was not published").into())
        })
    }
}

#[async_trait]
impl Publisher for Destination {
    async fn publish(&self, messages: &[&Message]) -> Vec<inbox::Result<()>> {
        let mut received = self.received();
        for message in messages {
            if received.ids.insert(message.id) {
                received.payloads.push(message.payload.clone());
            }
        }
        vec![Ok(()); messages.len()]
    }
}
