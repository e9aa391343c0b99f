//! [`Replay`]: consumes a capture from its broker.

use inbox::kafka::Kafka;
use inbox::nats::JetStream;
use inbox::rabbitmq::RabbitMq;
use inbox::{Broker, Consumer, IdSource, Inbox, MemoryInbox, PendingState, Routes};

use crate::WAIT;
use crate::brokers;
use crate::captures::{BrokerKind, CAPTURES, Capture};
use crate::recipes::Tx;

pub(crate) struct Replay {
    capture: &'static Capture,
    routes: Routes<Tx>,
    ids: Option<IdSource>,
    pub(crate) ignores_payloads: bool,
}

#[derive(Debug)]
pub(crate) struct Seen {
    /// Sorted.
    pub(crate) effects: Vec<String>,
    /// Their errors.
    pub(crate) dead_letters: Vec<String>,
}

impl Seen {
    /// Counts the dead letters that have another message's id.
    pub(crate) fn reused_ids(&self) -> usize {
        let errors = self.dead_letters.iter();
        errors.filter(|error| error.contains("different payload")).count()
    }
}

impl Replay {
    /// Without `ids`, the broker has its default source.
    pub(crate) fn new(capture: &str, ids: Option<IdSource>, routes: Routes<Tx>) -> Self {
        Self {
            capture: &CAPTURES[capture],
            routes,
            ids,
            ignores_payloads: false,
        }
    }

    #[tokio::main(flavor = "current_thread")]
    pub(crate) async fn run(self) -> Seen {
        let capture = self.capture;
        match capture.messages[0].broker {
            BrokerKind::Kafka => self.consume(brokers::kafka(capture).await, Kafka::ids).await,
            BrokerKind::Nats => self.consume(brokers::jetstream(capture).await, JetStream::ids).await,
            BrokerKind::RabbitMq => self.consume(brokers::rabbitmq(capture).await, RabbitMq::ids).await,
        }
    }

    async fn consume<B: Broker>(self, mut broker: B, with_ids: fn(B, IdSource) -> B) -> Seen {
        if let Some(ids) = self.ids {
            broker = with_ids(broker, ids);
        }
        let inbox = Inbox::new(MemoryInbox::with_state(Vec::new()), "billing").unwrap();
        // The tests check how each message is read, including those after a dead letter.
        let mut consumer = Consumer::new(broker, inbox.clone()).dead_letters_release_keys();
        if self.ignores_payloads {
            consumer = consumer.ignore_payloads();
        }
        let counts = consumer.counts();
        let messages = self.capture.messages.len() as u64;
        let end = WAIT.eventually("all messages", async move || {
            let counts = counts.get();
            counts.processed + counts.duplicates + counts.dead >= messages
        });
        consumer.until(end).run_parallel(self.routes).await.unwrap();

        let mut effects = inbox.store().state(Clone::clone);
        effects.sort();
        let dead = inbox.list_pending(PendingState::Dead, None, 100).await.unwrap();
        Seen {
            effects,
            dead_letters: dead.into_iter().map(|dead| dead.error).collect(),
        }
    }
}
