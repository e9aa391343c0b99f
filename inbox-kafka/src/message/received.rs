//! [`Received`] is the compact form in which a Kafka message is buffered until it is acked.

use std::iter;
use std::panic::catch_unwind;
use std::time::{Duration, SystemTime};

use bytes::{Bytes, BytesMut};
use inbox_consumer::{Fetched, IdSource};
use inbox_core::{Error, ErrorKind, Message};
use rdkafka::message::{BorrowedMessage, Headers as _, Message as _};

use super::is_reserved;

/// Fixed cost charged against the buffer for each message, on top of its payload and headers. It bounds the number of
/// small messages that can be buffered.
const OVERHEAD_BYTES: usize = 1024;

/// Size of the memory blocks that small messages share. A single unacked message keeps its whole block alive, so blocks
/// must be small.
const BLOCK_BYTES: usize = 4096;

/// Maximum capacity that the scratch buffer retains after encoding a large message.
const MAX_SCRATCH_BYTES: usize = 1 << 20;

/// Packs received messages into shared memory blocks.
///
/// Messages are written on one thread, read on a second and freed on a third. With one allocation per message, all
/// three threads would spend most of their time on CPU cache misses.
#[derive(Default)]
pub(crate) struct BlockAllocator {
    /// Scratch buffer for the message currently being encoded.
    fields: Vec<u8>,
    unused: BytesMut,
}

impl BlockAllocator {
    fn add(&mut self, field: &[u8]) {
        self.fields.extend_from_slice(&field.len().to_ne_bytes());
        self.fields.extend_from_slice(field);
    }

    /// Returns the fields that were added since the last call.
    fn finish(&mut self) -> Bytes {
        let fields = if self.fields.len() > BLOCK_BYTES / 4 {
            Bytes::copy_from_slice(&self.fields)
        } else {
            if self.unused.capacity() < self.fields.len() {
                self.unused = BytesMut::with_capacity(BLOCK_BYTES);
            }
            self.unused.extend_from_slice(&self.fields);
            self.unused.split().freeze()
        };
        self.fields.clear();
        self.fields.shrink_to(MAX_SCRATCH_BYTES);
        fields
    }
}

/// A buffered Kafka message whose id has not been extracted yet. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct Received {
    /// Length-prefixed fields: the topic, the payload, then each header's name and value.
    fields: Bytes,
    partition: u32,
    offset: u64,
    size: usize,
    published_at: Option<SystemTime>,
    has_unreadable_header: bool,
}

impl Received {
    pub(crate) fn new(original: &BorrowedMessage<'_>, blocks: &mut BlockAllocator) -> Self {
        let mut size = original.payload_len();
        blocks.add(original.topic().as_bytes());
        blocks.add(original.payload().unwrap_or_default());

        let mut add_header = |name: &str, value: &[u8]| {
            size += name.len() + value.len();
            blocks.add(name.as_bytes());
            blocks.add(value);
        };
        let mut has_unreadable_header = false;
        if let Some(headers) = original.headers() {
            for index in 0..headers.count() {
                // rdkafka panics if the name is not UTF-8.
                match catch_unwind(|| headers.get(index)) {
                    Ok(header) if is_reserved(header.key) => {}
                    Ok(header) => add_header(header.key, header.value.unwrap_or_default()),
                    Err(_) => has_unreadable_header = true,
                }
            }
        }
        if let Some(key) = original.key() {
            add_header(Message::KEY_HEADER, key);
        }
        if original.payload().is_none() {
            add_header(Message::TOMBSTONE_HEADER, b"true");
        }
        Self {
            fields: blocks.finish(),
            partition: original.partition().unsigned_abs(),
            offset: original.offset().unsigned_abs(),
            size,
            published_at: published_at(original),
            has_unreadable_header,
        }
    }

    /// Returns the [size](Message::size) of the message.
    pub(crate) const fn size(&self) -> usize {
        self.size
    }

    pub(crate) const fn memory(&self) -> usize {
        self.size + OVERHEAD_BYTES
    }

    pub(crate) fn identify<R>(&self, ids: &IdSource, receipt: R) -> Fetched<R> {
        let mut fetched = ids.identify(self.to_message(), receipt);
        // A tombstone has no payload to read an id from, so it keeps the position id that `identify` gives a message
        // without an id. That id needs the timestamp, because a recreated topic reuses offsets.
        if fetched.invalid.is_some() && fetched.message.is_tombstone() && self.published_at.is_some() {
            fetched.invalid = None;
        }
        if self.has_unreadable_header {
            fetched.invalid.get_or_insert(Error::new(
                ErrorKind::InvalidInput,
                "the name of a header is not UTF-8; correct the producer, and retry the message to process it without \
                 that header",
            ));
        }
        fetched
    }

    fn to_message(&self) -> Message {
        let text = |field| std::str::from_utf8(field).unwrap_or_else(|_| unreachable!("it was packed from text"));
        let mut fields = unpack(&self.fields);
        let topic = text(fields.next().unwrap_or_default());
        let mut message = IdSource::unidentified(fields.next().unwrap_or_default());
        message.subject = topic.into();
        message.origin = origin(topic, [self.partition.into(), self.offset]);
        message.published_at = self.published_at;
        while let (Some(name), Some(value)) = (fields.next(), fields.next()) {
            message.headers.append(text(name), value);
        }
        message
    }
}

/// Builds the `topic/partition/offset` origin string. This is much faster than `format!`.
fn origin(topic: &str, numbers: [u64; 2]) -> String {
    let mut origin = String::with_capacity(topic.len() + 24);
    let mut digits = itoa::Buffer::new();
    origin.push_str(topic);
    for number in numbers {
        origin.push('/');
        origin.push_str(digits.format(number));
    }
    origin
}

fn unpack(mut fields: &[u8]) -> impl Iterator<Item = &[u8]> {
    iter::from_fn(move || {
        let (length, rest) = fields.split_first_chunk()?;
        let (field, rest) = rest.split_at(usize::from_ne_bytes(*length));
        fields = rest;
        Some(field)
    })
}

fn published_at(original: &BorrowedMessage<'_>) -> Option<SystemTime> {
    // Producers set the timestamp, and some send nanoseconds instead of milliseconds. Drop such far-future values. A
    // message that fails is saved in the database for a retry, and the database could not store that date.
    const YEAR_9999: u64 = 253_370_764_800_000;
    let millis = u64::try_from(original.timestamp().to_millis()?).ok()?;
    (millis < YEAR_9999).then(|| SystemTime::UNIX_EPOCH + Duration::from_millis(millis))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_keep_their_fields_whichever_block_they_are_in() {
        let payloads: Vec<Vec<u8>> = (0..=u8::MAX).map(|n| vec![n; usize::from(n) * 37 % 5_000]).collect();
        let mut blocks = BlockAllocator::default();
        let pack = |payload: &Vec<u8>| {
            blocks.add(b"orders");
            blocks.add(payload);
            blocks.finish()
        };
        let packed: Vec<Bytes> = payloads.iter().map(pack).collect();
        for (fields, payload) in packed.iter().zip(&payloads) {
            assert!(unpack(fields).eq([b"orders", &payload[..]]));
        }
    }
}
