//! Messages that the server accepts, and that the client cannot decode.

use std::collections::HashSet;

use inbox_consumer::Consumer;
use inbox_core::{BoxError, Inbox, MemoryInbox, MessageId, PendingState};
use inbox_rabbitmq::{EXCHANGE_HEADER, Endpoint, MESSAGE_ID_HEADER, Queue};
use tokio::time::timeout;

use crate::server::SERVER;
use crate::support::{KINDS, Orders, PATIENCE, WAIT, assert_says, fetch, number, numbers};

#[tokio::test]
async fn unreadable_message_becomes_a_dead_letter_and_its_neighbours_are_processed() {
    for kind in KINDS {
        let orders = Orders::new(kind).await;
        orders.send_with_pika("one unreadable");
        let inbox = Inbox::new(MemoryInbox::with_state(0), "billing").unwrap();
        let consumer = Consumer::new(orders.broker().await, inbox.clone());
        let counts = consumer.counts();
        let done = WAIT.find(async move || (counts.get().processed + counts.get().dead == 41).then_some(()));
        let run = consumer
            .shutdown_timeout(PATIENCE)
            .until(done)
            .run(async |tx, message| {
                let number = number(message);
                tx.apply(move |total| *total += number);
                Ok::<_, BoxError>(())
            });
        assert_eq!(timeout(PATIENCE, run).await.unwrap().unwrap().processed, 40);
        assert_eq!(inbox.store().state(|total| *total), (0..41).sum::<u32>() - 20);
        let dead = inbox.find_pending(MessageId::new("order-20").unwrap()).await;
        let dead = dead.unwrap().unwrap();
        assert_eq!(dead.state, PendingState::Dead);
        assert!(dead.error.contains("not UTF-8"), "{}", dead.error);
        assert_eq!((&*dead.message.original_id, number(&dead.message)), ("order-20", 20));
        assert_eq!(
            dead.message.headers.get_bytes("Amqp-Correlation-Id"),
            Some(&b"\xff"[..])
        );
        assert_eq!(orders.rest().await, [0_u32; 0]);
    }
}

#[tokio::test]
async fn each_kind_of_unreadable_message_keeps_its_content_and_its_id() {
    for kind in KINDS {
        let orders = Orders::new(kind).await;
        orders.send_with_pika("unreadable");
        let first = fetch(&orders.broker().await, 7).await;
        assert_eq!(numbers(&first), [0, 1, 2, 3, 4, 5, 6]);
        for fetched in &first {
            assert_says(fetched.invalid.as_ref().unwrap(), "not valid AMQP");
        }
        assert_eq!(first[2].message.subject, format!(r"{}.\xff", orders.name));
        let headers: [(usize, &str, &[u8]); 9] = [
            (0, MESSAGE_ID_HEADER, b"\xff"),
            (2, EXCHANGE_HEADER, b"amq.topic"),
            (3, r"a\xff", b"name"),
            (3, "next", b"7"),
            (3, "Amqp-Timestamp", b"5"),
            (4, "table", b"\x01\xffV"),
            (4, "next", b"7"),
            (5, "next", b"7"),
            (6, "Amqp-Content-Type", b"\xff"),
        ];
        for (position, name, value) in headers {
            assert_eq!(first[position].message.headers.get_bytes(name), Some(value), "{name}");
        }

        // Only the last one has no id, so only its redelivery can become a second dead letter.
        let ids: HashSet<_> = first.iter().map(|fetched| fetched.message.id).collect();
        assert_eq!(ids.len(), 7);
        for again in fetch(&orders.broker().await, 7).await {
            let has_id = number(&again.message) != 6;
            assert_eq!(ids.contains(&again.message.id), has_id);
            assert_eq!(again.invalid.unwrap().may_have_effects(), !has_id);
        }
    }
}

#[tokio::test]
async fn headers_that_exceed_a_frame_arrive() {
    let mut orders = Orders::new(Queue::classic).await;
    orders.send_with_pika("large headers");
    orders.endpoint = Endpoint::new(&format!("{}?frame_max=8192", SERVER.url())).unwrap();
    let fetched = fetch(&orders.broker().await, 1).await.remove(0);
    assert!(fetched.invalid.is_none());
    assert_eq!(fetched.message.headers.get("large").map(str::len), Some(100_000));
}
