//! [`Block`] is the compact form in which Kafka messages are buffered until they are acked.

use std::iter;
use std::panic::catch_unwind;
use std::time::{Duration, SystemTime};

use inbox_consumer::{Fetched, IdSource};
use inbox_core::{Error, ErrorKind, Message};
use rdkafka::message::{BorrowedMessage, Headers as _, Message as _};

use super::is_reserved;

/// Fixed cost charged against the buffer for each message, on top of its payload and headers. It bounds the number of
/// small messages that can be buffered.
const OVERHEAD_BYTES: usize = 1024;

/// An unacked message keeps its whole block alive for a moment, so blocks must be small.
const FULL_BYTES: usize = 64 << 10;

/// Consecutive messages of one partition, whose ids have not been extracted yet.
///
/// Messages are written on one thread, read on a second and freed on a third. With one allocation per message, all
/// three threads would spend most of their time on CPU cache misses.
#[derive(Debug, Default)]
pub(crate) struct Block {
    pub(crate) topic: String,
    pub(crate) partition: i32,
    /// Length-prefixed fields. Each message has its payload, and then each header's name and value.
    fields: Vec<u8>,
    records: Vec<Record>,
}

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Record {
    pub(crate) offset: i64,
    /// The [size](Message::size) of the message.
    pub(crate) size: usize,
    /// Where the message begins in [`Block::fields`].
    start: usize,
    published_at: Option<SystemTime>,
    has_unreadable_header: bool,
}

impl Record {
    pub(crate) const fn memory(&self) -> usize {
        self.size + OVERHEAD_BYTES
    }
}

impl Block {
    pub(crate) fn new(topic: &str, partition: i32) -> Self {
        Self {
            topic: topic.into(),
            partition,
            ..Self::default()
        }
    }

    #[cfg(test)]
    pub(crate) fn of_offsets(offsets: impl IntoIterator<Item = i64>) -> Self {
        let record = |offset| Record {
            offset,
            ..Record::default()
        };
        Self {
            records: offsets.into_iter().map(record).collect(),
            ..Self::default()
        }
    }

    #[cfg(test)]
    pub(crate) fn of_sizes(sizes: &[usize]) -> Self {
        let mut block = Self::of_offsets((0..).take(sizes.len()));
        for (index, &size) in sizes.iter().enumerate() {
            (block.records[index].start, block.records[index].size) = (block.fields.len(), size);
            block.add(&vec![0; size]);
        }
        block
    }

    pub(crate) fn records(&self) -> &[Record] {
        &self.records
    }

    /// Returns whether `message` continues this block, whose offsets ascend.
    pub(crate) fn accepts(&self, message: &BorrowedMessage<'_>) -> bool {
        let has_room = self.fields.len() + message.payload_len() < FULL_BYTES;
        let ascends = self.records.last().is_none_or(|last| last.offset < message.offset());
        has_room && ascends && self.partition == message.partition() && self.topic == message.topic()
    }

    pub(crate) fn push(&mut self, original: &BorrowedMessage<'_>) -> Record {
        let (start, mut size) = (self.fields.len(), original.payload_len());
        // Leave room for headers, so that they do not double the allocation of a large payload.
        self.fields.reserve(size + 256);
        self.add(original.payload().unwrap_or_default());

        let mut add_header = |name: &str, value: &[u8]| {
            size += name.len() + value.len();
            self.add(name.as_bytes());
            self.add(value);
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
        let record = Record {
            offset: original.offset(),
            size,
            start,
            published_at: published_at(original),
            has_unreadable_header,
        };
        self.records.push(record);
        record
    }

    fn add(&mut self, field: &[u8]) {
        self.fields.extend_from_slice(&field.len().to_ne_bytes());
        self.fields.extend_from_slice(field);
    }

    pub(crate) fn pop(&mut self) {
        if let Some(last) = self.records.pop() {
            self.fields.truncate(last.start);
            self.trim();
        }
    }

    /// Frees the spare capacity, unless there is little.
    pub(crate) fn trim(&mut self) {
        let length = self.fields.len();
        if self.fields.capacity() > length + length / 4 + OVERHEAD_BYTES {
            self.fields.shrink_to_fit();
        }
    }

    pub(crate) fn memory(&self) -> usize {
        self.fields.capacity() + self.records.capacity() * size_of::<Record>()
    }

    /// Returns a block with a copy of one message.
    pub(crate) fn only(&self, index: usize) -> Self {
        Self {
            fields: self.fields_of(index).to_vec(),
            records: vec![Record {
                start: 0,
                ..self.records[index]
            }],
            ..Self::new(&self.topic, self.partition)
        }
    }

    fn fields_of(&self, index: usize) -> &[u8] {
        let end = self.records.get(index + 1).map_or(self.fields.len(), |next| next.start);
        &self.fields[self.records[index].start..end]
    }

    pub(crate) fn identify<R>(&self, index: usize, ids: &IdSource, receipt: R) -> Fetched<R> {
        let record = &self.records[index];
        let mut fetched = ids.identify(self.to_message(index), receipt);
        // A tombstone has no payload to read an id from, so it keeps the position id that `identify` gives a message
        // without an id. That id needs the timestamp, because a recreated topic reuses offsets.
        if fetched.invalid.is_some() && fetched.message.is_tombstone() && record.published_at.is_some() {
            fetched.invalid = None;
        }
        if record.has_unreadable_header {
            fetched.invalid.get_or_insert(Error::new(
                ErrorKind::InvalidInput,
                "the name of a header is not UTF-8; correct the producer, and retry the message to process it without \
                 that header",
            ));
        }
        fetched
    }

    fn to_message(&self, index: usize) -> Message {
        let text = |field| std::str::from_utf8(field).unwrap_or_else(|_| unreachable!("it was packed from text"));
        let (record, mut fields) = (&self.records[index], unpack(self.fields_of(index)));
        let mut message = IdSource::unidentified(fields.next().unwrap_or_default());
        message.subject.clone_from(&self.topic);
        let numbers = [self.partition.unsigned_abs().into(), record.offset.unsigned_abs()];
        message.origin = origin(&self.topic, numbers);
        message.published_at = record.published_at;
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
    fn copy_of_a_message_has_its_fields_and_origin() {
        let mut block = Block::new("orders", 3);
        for offset in 0..3 {
            block.records.push(Record {
                offset,
                start: block.fields.len(),
                ..Record::default()
            });
            for field in [format!("payload {offset}"), "id".into(), offset.to_string()] {
                block.add(field.as_bytes());
            }
        }
        for index in 0..3 {
            let message = block.only(index).to_message(0);
            assert_eq!(message, block.to_message(index));
            assert_eq!(message.payload, format!("payload {index}").as_bytes());
            assert_eq!(message.origin, format!("orders/3/{index}"));
            assert!(message.headers.iter().eq([("id", index.to_string().as_bytes())]));
        }
    }
}
