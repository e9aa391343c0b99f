//! Warns about settings that make RabbitMQ delete unprocessed messages.
//!
//! AMQP cannot read a queue's settings, so we can only inspect the arguments that we declare and the deliveries that we
//! receive.

use std::collections::BTreeMap;

use lapin::message::Delivery;
use lapin::types::AMQPValue;

use super::queue::{Kind, Queue};
use crate::message::properties::{PERSISTENT, delivery_count};

/// When a message has been delivered this many times, we warn that a quorum queue deletes messages that reach its
/// delivery limit. RabbitMQ 4's default limit is 20.
const MANY_DELIVERIES: u32 = 10;

pub(crate) fn warn_about_arguments(queue: &str, arguments: &BTreeMap<String, AMQPValue>) {
    let overflow = arguments.get("x-overflow").and_then(AMQPValue::as_long_string);
    let rejects = overflow.is_some_and(|overflow| overflow.as_bytes().starts_with(b"reject-publish"));
    for setting in arguments.keys() {
        match setting.as_str() {
            "x-message-ttl" => tracing::warn!(
                code = "rabbitmq_loss_message_ttl",
                queue,
                setting,
                "messages can be lost, because this argument deletes messages that wait too long; remove it"
            ),
            "x-expires" => tracing::warn!(
                code = "rabbitmq_loss_queue_expiry",
                queue,
                setting,
                "messages can be lost, because this argument deletes the queue with its messages if no consumer runs; \
                 remove it"
            ),
            "x-max-length" | "x-max-length-bytes" if !rejects => tracing::warn!(
                code = "rabbitmq_loss_max_length",
                queue,
                setting,
                "messages can be lost, because this argument deletes the oldest messages of a full queue; set \
                 `x-overflow` to `reject-publish`"
            ),
            _ => {}
        }
    }
}

/// Inspects a subscription's deliveries for signs of settings that can lose messages, and warns once per setting.
#[derive(Debug)]
pub(crate) struct LossWarnings {
    queue: String,
    unseen: Vec<Risk>,
}

#[derive(Debug, Clone, Copy)]
enum Risk {
    Expiration,
    Transient,
    DeliveryLimit,
    Stream,
}

impl LossWarnings {
    pub(crate) fn new(queue: &Queue) -> Self {
        let mut unseen = vec![Risk::Expiration];
        unseen.extend((queue.kind != Kind::Quorum).then_some(Risk::Transient));
        if queue.is_existing {
            unseen.extend([Risk::DeliveryLimit, Risk::Stream]);
        }
        Self {
            queue: queue.name.clone(),
            unseen,
        }
    }

    pub(crate) fn observe(&mut self, delivery: &Delivery) {
        for risk in self.unseen.extract_if(.., |risk| risk.shows_in(delivery)) {
            risk.warn(&self.queue);
        }
    }
}

impl Risk {
    fn shows_in(self, delivery: &Delivery) -> bool {
        let properties = &delivery.properties;
        match self {
            Self::Expiration => properties.expiration().is_some(),
            Self::Transient => *properties.delivery_mode() != Some(PERSISTENT),
            Self::DeliveryLimit => delivery.redelivered && delivery_count(properties) >= Some(MANY_DELIVERIES),
            Self::Stream => properties
                .headers()
                .iter()
                .any(|all| all.contains_key("x-stream-offset")),
        }
    }

    fn warn(self, queue: &str) {
        match self {
            Self::Expiration => tracing::warn!(
                code = "rabbitmq_loss_expiration",
                queue,
                setting = "expiration",
                "messages can be lost, because a producer sets this property, and RabbitMQ deletes its messages if \
                 they wait too long; remove it"
            ),
            Self::Transient => tracing::warn!(
                code = "rabbitmq_loss_transient",
                queue,
                setting = "delivery_mode",
                "messages can be lost, because a producer does not make them persistent, and a classic queue forgets \
                 them when its node restarts; set this property to 2"
            ),
            Self::DeliveryLimit => tracing::warn!(
                code = "rabbitmq_loss_delivery_limit",
                queue,
                setting = "delivery-limit",
                "messages can be lost, because one was delivered more than ten times, and a quorum queue deletes it at \
                 its limit, which is 20 by default in RabbitMQ 4; make sure that a policy sets it to 1000000"
            ),
            Self::Stream => tracing::warn!(
                code = "rabbitmq_loss_stream",
                queue,
                setting = "x-queue-type",
                "messages can be lost, because one comes from a stream, and a subscription to a stream skips all that \
                 were published before it; consume from a classic or quorum queue"
            ),
        }
    }
}
