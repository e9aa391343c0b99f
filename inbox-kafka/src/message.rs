//! Converts between Kafka's messages and those of the inbox.

use std::panic::catch_unwind;
use std::time::{Duration, SystemTime};

use inbox_consumer::{Fetched, IdSource};
use inbox_core::{Error, ErrorKind, Message, Result};
use rdkafka::message::{BorrowedMessage, Header, Headers as _, Message as _, OwnedHeaders};
use rdkafka::producer::FutureRecord;

/// The header in which the publisher writes the message id, and where the consumer looks for it by default. Debezium's
/// outbox uses it too.
pub const ID_HEADER: &str = "id";

/// About how much memory a message needs besides its payload and headers.
const OVERHEAD_BYTES: usize = 1024;

/// A message from Kafka that has no id yet.
#[derive(Debug)]
pub(crate) struct Received {
    pub(crate) message: Message,
    pub(crate) has_unreadable_header: bool,
}

impl Received {
    pub(crate) fn new(original: &BorrowedMessage<'_>) -> Self {
        let mut message = IdSource::unidentified(original.payload().unwrap_or_default());
        message.subject = original.topic().into();
        message.origin = format!("{}/{}/{}", message.subject, original.partition(), original.offset());
        message.published_at = published_at(original);

        let mut has_unreadable_header = false;
        if let Some(headers) = original.headers() {
            for index in 0..headers.count() {
                // rdkafka panics if the name is not UTF-8.
                match catch_unwind(|| headers.get(index)) {
                    Ok(header) if is_reserved(header.key) => {}
                    Ok(header) => message.headers.push(header.key, header.value.unwrap_or_default()),
                    Err(_) => has_unreadable_header = true,
                }
            }
        }
        if let Some(key) = original.key() {
            message.headers.push(Message::KEY_HEADER, key);
        }
        if original.payload().is_none() {
            message.headers.push(Message::TOMBSTONE_HEADER, "true");
        }
        Self {
            message,
            has_unreadable_header,
        }
    }

    pub(crate) fn size(&self) -> usize {
        self.message.size()
    }

    pub(crate) fn memory(&self) -> usize {
        self.size() + OVERHEAD_BYTES
    }

    pub(crate) fn identify<R>(&self, ids: &IdSource, receipt: R) -> Fetched<R> {
        let mut fetched = ids.identify(self.message.clone(), receipt);
        if self.has_unreadable_header {
            fetched.invalid.get_or_insert(Error::new(
                ErrorKind::InvalidInput,
                "the name of a header is not UTF-8; correct the producer, and retry the message to process it without \
                 that header",
            ));
        }
        fetched
    }
}

fn published_at(original: &BorrowedMessage<'_>) -> Option<SystemTime> {
    // Producers choose the time, and some write nanoseconds. A store could not keep such a message for a retry.
    const YEAR_9999: u64 = 253_370_764_800_000;
    let millis = u64::try_from(original.timestamp().to_millis()?).ok()?;
    (millis < YEAR_9999).then(|| SystemTime::UNIX_EPOCH + Duration::from_millis(millis))
}

/// Returns a message as the producer sends it.
pub(crate) fn outgoing(message: &Message) -> Result<FutureRecord<'_, [u8], [u8]>> {
    check_topic(&message.subject)?;
    let headers = message
        .headers
        .iter()
        .filter(|(name, _)| !is_reserved(name) && !name.eq_ignore_ascii_case(ID_HEADER))
        .chain([(ID_HEADER, message.original_id.as_bytes())])
        .map(|(key, value)| Header {
            key,
            value: Some(value),
        })
        .fold(OwnedHeaders::new(), OwnedHeaders::insert);
    let mut record = FutureRecord::to(&message.subject).headers(headers);
    record.key = message.key();
    // A payload wins over the header, which may have been copied from an incoming message.
    let is_tombstone = message.is_tombstone() && message.payload.is_empty();
    record.payload = (!is_tombstone).then_some(message.payload.as_slice());
    Ok(record)
}

pub(crate) fn check_topic(name: &str) -> Result<()> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    if (1..=249).contains(&name.len()) && name.bytes().all(is_allowed) && !matches!(name, "." | "..") {
        return Ok(());
    }
    let text = format!("{name:?} is not the name of a Kafka topic; use 1 to 249 letters, digits, `.`, `_` and `-`");
    Err(Error::new(ErrorKind::InvalidInput, text))
}

fn is_reserved(name: &str) -> bool {
    name.eq_ignore_ascii_case(Message::KEY_HEADER) || name.eq_ignore_ascii_case(Message::TOMBSTONE_HEADER)
}
