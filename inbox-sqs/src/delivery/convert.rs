//! [`Delivery`] is a raw SQS message with its receipt, and converts to an inbox message.

use std::time::{Duration, SystemTime};

use aws_sdk_sqs::primitives::Blob;
use aws_sdk_sqs::types::{self, MessageAttributeValue, MessageSystemAttributeName};
use inbox_consumer::{Fetched, IdSource};
use inbox_core::{Message, Result};

use super::receipt::Receipt;
use crate::connection::queue::is_fifo;
use crate::error::invalid;
use crate::message::envelope::Envelope;
use crate::message::fifo::set_key;
use crate::message::format::{SQS_ID_HEADER, decode};
use crate::message::system_attributes::{self, SystemAttributes};
use crate::message::xray;

/// Whether a queue's message bodies are the payloads themselves or SNS envelopes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BodyFormat {
    Raw,
    SnsEnvelope,
}

pub(crate) struct Delivery<R = Receipt> {
    pub(crate) message: types::Message,
    pub(crate) receipt: R,
}

impl<R> Delivery<R> {
    /// Returns the size in bytes of the body and the message attributes.
    pub(crate) fn size(&self) -> usize {
        let attributes = self.message.message_attributes().into_iter().flatten();
        let sizes = attributes.map(|(name, value)| {
            name.len()
                + value.string_value().map_or(0, str::len)
                + value.binary_value().map_or(0, |blob| blob.as_ref().len())
        });
        self.message.body().map_or(0, str::len) + sizes.sum::<usize>()
    }

    pub(crate) fn convert(
        self,
        queue: &str,
        body_format: BodyFormat,
        system_attributes: SystemAttributes,
        ids: &IdSource,
    ) -> Fetched<R> {
        let received = self.message;
        let system = received.attributes.unwrap_or_default();
        let sqs_id = received.message_id.unwrap_or_default();

        let mut message = IdSource::unidentified(received.body.unwrap_or_default());
        message.subject = queue.into();
        message.origin = format!("{queue}/{sqs_id}");
        message.published_at = (system.get(&MessageSystemAttributeName::SentTimestamp))
            .and_then(|millis| SystemTime::UNIX_EPOCH.checked_add(Duration::from_millis(millis.parse().ok()?)));
        let attributes = received.message_attributes.into_iter().flatten();
        let attributes = attributes.map(|(name, value)| (name, bytes(value))).collect();
        let unreadable = read(&mut message, attributes, body_format).err();
        message.headers.push(SQS_ID_HEADER, sqs_id);
        if system_attributes == SystemAttributes::Shown {
            system_attributes::show(&system, &mut message.headers);
        }
        // Use the message group as the ordering key only on FIFO queues. On a standard queue, groups provide fairness
        // between tenants but no ordering.
        if let Some(group) = system
            .get(&MessageSystemAttributeName::MessageGroupId)
            .filter(|_| is_fifo(queue))
        {
            set_key(&mut message, group);
        }

        let mut fetched = ids.identify(message, self.receipt);
        // Add the `traceparent` header from X-Ray only now that the message id is known. An application may take its
        // ids from `traceparent`, and must then get the producer's value, never one that we generated.
        if system_attributes == SystemAttributes::Shown {
            xray::add_traceparent(&mut fetched.message.headers);
        }
        let count = system.get(&MessageSystemAttributeName::ApproximateReceiveCount);
        fetched.deliveries = count.and_then(|count| count.parse().ok()).unwrap_or(1).max(1);
        let is_wrapped = || body_format == BodyFormat::Raw && Envelope::open(&fetched.message.payload).is_some();
        fetched.invalid = match (unreadable, fetched.invalid.take()) {
            (Some(error), Some(no_id)) => Some(error.with_source(no_id)),
            (None, Some(no_id)) if is_wrapped() => {
                let text = "the message is in an envelope of SNS, which hides its attributes and its payload; call \
                            `Sqs::unwrap_sns`, or turn on raw message delivery for the subscription";
                Some(invalid(text).with_source(no_id))
            }
            (error, no_id) => error.or(no_id),
        };
        fetched
    }
}

/// Decodes the payload, subject and headers into `message`. On entry, `message.payload` must hold the raw SQS body.
fn read(message: &mut Message, attributes: Vec<(String, Vec<u8>)>, body_format: BodyFormat) -> Result<()> {
    if body_format == BodyFormat::Raw {
        return decode(message, attributes);
    }
    let Some(envelope) = Envelope::open(&message.payload) else {
        // The SNS envelope is missing, so the error below makes this message a dead letter. Decode it as a plain SQS
        // message first, so that the dead letter is stored with the right id and payload for a later retry.
        decode(message, attributes)?;
        return Err(invalid(
            "the message is not in an envelope of SNS; remove `Sqs::unwrap_sns` if the subscription has raw message \
             delivery, and give producers that do not use the topic another queue",
        ));
    };
    message.payload = envelope.body.into();
    message.headers = envelope.headers;
    decode(message, envelope.attributes)
}

fn bytes(value: MessageAttributeValue) -> Vec<u8> {
    let text = value.string_value.map(String::into_bytes);
    text.or(value.binary_value.map(Blob::into_inner)).unwrap_or_default()
}
