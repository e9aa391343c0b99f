//! What the examples `billing` and `publish` share.

#![allow(dead_code, reason = "each program uses a part, which depends on its features")]

pub(crate) mod input;
#[cfg(feature = "kafka")]
pub(crate) mod kafka;
#[cfg(feature = "rabbitmq")]
pub(crate) mod rabbitmq;
#[cfg(feature = "sqs")]
pub(crate) mod sqs;

use inbox::BoxError;

/// Except on JetStream, all events share one topic or queue. This header has their subject, such as `order.created`.
pub(crate) const SUBJECT_HEADER: &str = "Subject";

/// Numbers the events from 1. Positions can do that only on JetStream, because the other brokers keep duplicates.
pub(crate) const NUMBER_HEADER: &str = "Event-Number";

pub(crate) fn built_without(broker: &str) -> BoxError {
    let feature = broker.to_lowercase();
    format!("this program was built without {broker}; build it with --features {feature}").into()
}
