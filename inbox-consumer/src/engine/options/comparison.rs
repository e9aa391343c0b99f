//! [`Comparison`]: whether to compare a duplicate's payload and subject with those of the recorded message.

use inbox_core::{Delivery, Fingerprint, Message, MessageId};

use crate::broker::follow_up_mark;

/// RabbitMQ adds this header when a dead letter exchange reroutes a message, which can replace its routing key.
const REROUTED_HEADER: &str = "x-death";

/// JetStream adds this header when a stream copies a message from another stream, which the first word names. Each such
/// stream can have its own subject transform.
const UPSTREAM_HEADER: &str = "Nats-Stream-Source";

/// Our JetStream publisher writes its subject to this header. A subject mapping can store two copies of one message under
/// different subjects.
const PUBLISHED_SUBJECT_HEADER: &str = "Inbox-Subject";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Comparison {
    /// Payloads are not compared, and no payload hash is recorded.
    Off,
    /// A differing duplicate becomes a dead letter under a new id, unless it is a [follow-up](follow_up_mark).
    On,
}

impl Comparison {
    /// Builds the [`Delivery`] under which a broker message is recorded as processed. `id` is one of the message's ids.
    /// Unless comparison is off, the delivery includes a fingerprint to compare duplicates with.
    pub(crate) fn delivery(self, id: MessageId, message: &Message) -> Delivery {
        match self {
            Self::Off => Delivery::new(id),
            Self::On => Self::compared_delivery(id, message, Fingerprint::of(&message.payload)),
        }
    }

    /// Like [`delivery`](Self::delivery) with comparison on, given the hash of the payload.
    pub(crate) fn compared_delivery(id: MessageId, message: &Message, payload: Fingerprint) -> Delivery {
        if follow_up_mark::is_marked(message, payload) {
            return Delivery::new(id).with_unverified_fingerprint(payload);
        }
        let delivery = Delivery::new(id).with_fingerprint(payload);
        if has_own_subject(message) {
            let subject = message.headers.get(PUBLISHED_SUBJECT_HEADER);
            delivery.with_subject(source(message), subject.unwrap_or(&message.subject))
        } else {
            delivery
        }
    }
}

/// Returns whether the subject describes the event, rather than the path on which this copy arrived.
///
/// A subject that names its source is only an address, which changes when a message is forwarded. That applies to every
/// Kafka topic, since a mirror or retry topic looks like the topic of another event. It also applies to RabbitMQ's
/// default exchange, and to an SQS message without a subject.
fn has_own_subject(message: &Message) -> bool {
    let after_subject = message.origin.strip_prefix(message.subject.as_str());
    let names_source = after_subject.is_some_and(|rest| rest.starts_with('/'));
    !names_source && !message.subject.is_empty() && message.headers.get_bytes(REROUTED_HEADER).is_none()
}

/// Identifies the stream or queue that delivered the message. A hash of these bytes is stored, so they must not change.
///
/// Unlike `Broker::source_of`, the origin needs no allocation, and stays with a message that is stored or reread.
fn source(message: &Message) -> impl Iterator<Item = u8> {
    let name = message.origin.split_once('/').map_or("", |(name, _)| name);
    let upstream = message.headers.get_bytes(UPSTREAM_HEADER).unwrap_or_default();
    let upstream = upstream.iter().copied().take_while(|byte| *byte != b' ');
    name.bytes().chain(*b"/").chain(upstream)
}
