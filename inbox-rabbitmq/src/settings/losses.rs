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
                help = "Have the developers remove this argument from the queue's declaration, and have producers \
                        resend any expired messages with the same ids. Arguments cannot be changed in place: stop the \
                        producers and drain the queue before you recreate it.",
                "the RabbitMQ queue sets `x-message-ttl`, so messages that wait too long are deleted unprocessed"
            ),
            "x-expires" => tracing::warn!(
                code = "rabbitmq_loss_queue_expiry",
                queue,
                setting,
                help = "Keep a consumer running, and have the developers remove this argument from the queue's \
                        declaration. Arguments cannot be changed in place: stop the producers and drain the queue \
                        before you recreate it.",
                "the RabbitMQ queue sets `x-expires`, so the queue and its messages are deleted if no consumer runs"
            ),
            "x-max-length" | "x-max-length-bytes" if !rejects => tracing::warn!(
                code = "rabbitmq_loss_max_length",
                queue,
                setting,
                help = "Set `x-overflow` to `reject-publish` in the queue's declaration (stop the producers and drain \
                        the queue before you recreate it), or `overflow` in a RabbitMQ policy. If the queue has ever \
                        been full, have producers resend the deleted messages with the same ids.",
                "the RabbitMQ queue has a length limit, and deletes its oldest unprocessed messages when it is full"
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
                help = "Unless these messages are meant to expire, have the producer stop setting `expiration`. If the \
                        queue has had a backlog, compare the producer's events with your data, and have the missing \
                        ones resent with the same ids.",
                "a producer sets the `expiration` property, so RabbitMQ deletes its messages unprocessed if they wait \
                 too long"
            ),
            Self::Transient => tracing::warn!(
                code = "rabbitmq_loss_transient",
                queue,
                setting = "delivery_mode",
                help = "Have the producer set `delivery_mode` to 2 (persistent). Until then, drain the queue before \
                        you restart RabbitMQ. Quorum queues are not affected.",
                "a producer sends non-persistent messages, which a classic RabbitMQ queue loses when its node restarts"
            ),
            Self::DeliveryLimit => tracing::warn!(
                code = "rabbitmq_loss_delivery_limit",
                queue,
                setting = "delivery-limit",
                help = "Check with `rabbitmqctl list_policies` that a policy sets this queue's `delivery-limit` to \
                        1000000, and set it if not; only one policy applies to a queue. The default in RabbitMQ 4 is \
                        20. Then look for consumer restarts or outages that cause the redeliveries.",
                "a message was delivered more than ten times; a RabbitMQ quorum queue deletes messages that reach its \
                 delivery limit"
            ),
            Self::Stream => tracing::warn!(
                code = "rabbitmq_loss_stream",
                queue,
                setting = "x-queue-type",
                help = "Consume from a classic or quorum queue instead, because each subscription to a stream skips \
                        all earlier messages. Have producers resend what they published while no consumer ran, with \
                        the same ids.",
                "the RabbitMQ queue is a stream, so messages published while no consumer is subscribed are never \
                 processed"
            ),
        }
    }
}
