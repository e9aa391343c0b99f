//! Messages with the same id and payload, but different subjects.

use inbox_consumer::{Checkpointing, Consumer, ConsumerCounts};
use inbox_core::Inbox;
use inbox_nats::async_nats::HeaderMap;
use serde_json::json;

use crate::histories::Process;
use crate::{Server, Store, WAIT, inbox};

impl Server {
    /// Publishes a message with the id `17`, in a header that the server does not deduplicate.
    async fn publish_about_order(&self, subject: &'static str, payload: &'static str) {
        let mut id = HeaderMap::new();
        id.insert("Id", "17");
        let sent = self.context.publish_with_headers(subject, id, payload.into());
        sent.await.unwrap().await.unwrap();
    }

    async fn consume_events(&self, inbox: &Inbox<Store>) -> ConsumerCounts {
        let consumer = Consumer::new(self.broker().await.id_header("Id"), inbox.clone());
        let process = Process::start(consumer.checkpoints(Checkpointing::RunInDoubt));
        process.until_caught_up(self, inbox).await;
        process.stop().await
    }
}

#[tokio::test]
async fn restore_rereads_only_the_dead_letters_that_it_lost() {
    let (server, inbox) = (Server::with_durable(json!({})).await, inbox());
    let publish_kept = async || {
        for (subject, payload) in [
            ("orders.placed", "17"),
            ("orders.paid", "17"),
            ("orders.a", ""),
            ("orders.b", ""),
        ] {
            server.publish_about_order(subject, payload).await;
        }
    };
    publish_kept().await;
    let counts = server.consume_events(&inbox).await;
    assert_eq!((counts.processed, counts.dead), (1, 3));
    let backup = inbox.store().backup();

    publish_kept().await;
    server.publish_about_order("orders.shipped", "17").await;
    server.publish_about_order("orders.c", "").await;
    let counts = server.consume_events(&inbox).await;
    assert_eq!((counts.duplicates, counts.dead), (4, 2));

    inbox.store().restore(&backup);
    let counts = server.consume_events(&inbox).await;
    assert_eq!((counts.reread, counts.processed, counts.dead), (2, 0, 2));
    assert_eq!(inbox.count_pending().await.unwrap().dead, 5);
}

#[tokio::test]
async fn copies_from_two_sourced_streams_are_duplicates() {
    let (server, inbox) = (Server::with_durable(json!({})).await, inbox());
    let sources = json!([{"name": "EU"}, {"name": "US"}]);
    for (request, config) in [
        ("STREAM.CREATE.EU", json!({"name": "EU", "subjects": ["eu.>"]})),
        ("STREAM.CREATE.US", json!({"name": "US", "subjects": ["us.>"]})),
        (
            "STREAM.UPDATE.ORDERS",
            json!({"name": "ORDERS", "subjects": ["orders.>"], "sources": sources}),
        ),
    ] {
        server.ask(request, config).await;
    }
    // The server copies each stream at its own pace, so wait for each message.
    for (count, subject) in (1..).zip(["eu.placed", "us.placed", "eu.paid"]) {
        server.publish_about_order(subject, "17").await;
        let stream = async || server.context.get_stream("ORDERS").await.unwrap();
        WAIT.find(async || (stream().await.cached_info().state.messages == count).then_some(()))
            .await;
    }
    let counts = server.consume_events(&inbox).await;
    assert_eq!((counts.processed, counts.duplicates, counts.dead), (1, 1, 1));
}
