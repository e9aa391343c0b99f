//! Keys, tombstones, ids and malformed data.

use std::time::Duration;

use inbox_consumer::{Consumer, IdSource};
use inbox_core::{Error, ErrorKind, Inbox, MemoryInbox, Message};
use inbox_test_servers::KafkaRequest;

use crate::mock;
use crate::support::{Topic, WAIT, failure, publish, receive};

#[tokio::test]
async fn keys_and_tombstones_survive_a_retry_and_headers_cannot_imitate_them() {
    let (_cluster, topic) = mock(1);
    let mut tombstone = topic.message(1, b"\xff\0", 0);
    tombstone.headers.push(Message::TOMBSTONE_HEADER, "");
    let results = publish(&topic.publisher(), &[tombstone, topic.message(2, "", 0)]).await;
    assert!(results.iter().all(Result::is_ok));
    let imitation = [
        ("id", Some(&b"3"[..])),
        (Message::KEY_HEADER, Some(b"k")),
        (Message::TOMBSTONE_HEADER, None),
    ];
    topic.produce(None, &imitation, Some(b"")).await;
    topic
        .produce(Some(b"k"), &[("id", Some(b"4")), ("null", None)], None)
        .await;

    let inbox = Inbox::new(MemoryInbox::with_state(Vec::<Message>::new()), "billing").unwrap();
    let consumer = Consumer::new(topic.broker(), inbox.clone()).in_order_of_keys();
    let run = consumer
        .backoff(Duration::ZERO, Duration::ZERO)
        .run(async |tx, message| {
            if message.attempt == 1 {
                return Err(Error::transient("not yet"));
            }
            let message = message.clone();
            tx.apply(move |seen| seen.push(message));
            Ok(())
        });
    tokio::select! {
        result = run => panic!("{result:?}"),
        () = WAIT.eventually("the retries", async || inbox.store().state(Vec::len) == 4) => {}
    }
    let mut seen = inbox.store().state(Clone::clone);
    seen.sort_by_key(|message| message.original_id.clone());
    let shapes: Vec<_> = seen
        .iter()
        .map(|message| (message.key(), message.is_tombstone()))
        .collect();
    assert_eq!(
        shapes,
        [
            (Some(&b"\xff\0"[..]), true),
            (Some(b""), false),
            (None, false),
            (Some(b"k"), true)
        ]
    );
    assert_eq!(seen[3].subject, topic.name);
    assert_eq!(seen[3].origin, format!("{}/0/3", topic.name));
    assert_eq!(seen[3].headers.get("null"), Some(""));
}

#[tokio::test]
async fn position_ids_differ_in_a_topic_that_is_created_again() {
    let ((_first, old), (second, mut new)) = (mock(1), mock(1));
    new.name.clone_from(&old.name);
    second.create_topic(&new.name, 1, 1).unwrap();
    old.produce(None, &[], Some(b"old")).await;
    new.produce(None, &[], Some(b"new")).await;
    let [old, new] = [old, new].map(|topic| topic.broker().ids(IdSource::position()));
    let (old, new) = tokio::join!(receive(&old, 1), receive(&new, 1));
    assert!(old[0].invalid.is_none());
    assert_eq!(old[0].message.origin, new[0].message.origin);
    assert_ne!(old[0].message.id, new[0].message.id);
}

#[tokio::test]
async fn header_name_and_offset_metadata_that_are_not_utf8_stop_nothing() {
    let (cluster, topic) = mock(1);
    produce_malformed(&topic, UNCOMPRESSED);
    topic.fill(2..3, 1).await;
    let commit = KafkaRequest::new(8, 0)
        .string(&topic.name)
        .length(1)
        .string(&topic.name);
    let commit = commit.length(1).int32(0).raw(0_i64.to_be_bytes()).string(b"\xff");
    let response = commit.send(&cluster.bootstrap_servers()).unwrap();
    assert!(response.get_ref().ends_with(&[0, 0]), "the commit has an error code");

    let deliveries = receive(&topic.broker(), 2).await;
    assert!(
        deliveries[0]
            .invalid
            .as_ref()
            .unwrap()
            .to_string()
            .contains("not UTF-8")
    );
    assert_eq!(deliveries[0].message.original_id, "1");
    assert_eq!(deliveries[0].message.published_at, None);
    assert!(deliveries[1].invalid.is_none());
}

#[tokio::test]
async fn batch_that_cannot_be_decompressed_stops_the_consumer_instead_of_being_skipped() {
    let (_cluster, topic) = mock(1);
    produce_malformed(&topic, GZIP);
    topic.fill(2..3, 1).await;
    let error = failure(&topic.broker(), |error| !error.is_retryable()).await;
    assert_eq!(error.kind(), ErrorKind::Broker);
    assert_eq!(topic.offsets(0), (0, 2));
}

const UNCOMPRESSED: i16 = 0;
const GZIP: i16 = 1;

/// Stores a message with the id 1, a header named `\xff`, and a time in nanoseconds. Its batch claims to use `codec`.
fn produce_malformed(topic: &Topic, codec: i16) {
    const RECORD: &[u8] = b"\x1c\0\0\0\x01\0\x04\x02\xff\0\x04id\x021";
    let time = 1_800_000_000_000_000_000_i64.to_be_bytes();
    let (no_transaction, acks, timeout_ms) = (-1, 1, 30_000);
    let request = KafkaRequest::new(0, 3)
        .int16(no_transaction)
        .int16(acks)
        .int32(timeout_ms);
    let partition = request.length(1).string(&topic.name).length(1).int32(0);
    let (offset, epoch, magic, last_offset, no_producer) = ([0; 8], 0, [2], [0; 4], [0xff; 14]);
    let (codec, count) = (codec.to_be_bytes(), 1_i32.to_be_bytes());
    let checked = [&codec[..], &last_offset, &time, &time, &no_producer, &count, RECORD].concat();
    let batch = partition
        .length(21 + checked.len())
        .raw(offset)
        .length(9 + checked.len());
    let batch = batch
        .int32(epoch)
        .raw(magic)
        .raw(crc32c(&checked).to_be_bytes())
        .raw(checked);
    batch.send(topic.config.get("bootstrap.servers").unwrap()).unwrap();
}

fn crc32c(bytes: &[u8]) -> u32 {
    let shift = |crc: u32, _| (crc >> 1) ^ ((crc & 1) * 0x82f6_3b78);
    !bytes
        .iter()
        .fold(!0, |crc, &byte| (0..8).fold(crc ^ u32::from(byte), shift))
}
