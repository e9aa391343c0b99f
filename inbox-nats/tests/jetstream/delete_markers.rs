//! Delete markers, which the server writes when a subject's last message expires.
//!
//! The checkpoint tests publish their own markers. That works on every server, and puts them at known positions.

use std::ops::Range;

use inbox_consumer::{Consumer, IdSource};
use inbox_core::{Inbox, PendingState};
use inbox_nats::async_nats::HeaderMap;
use inbox_test_support::Logs;
use serde_json::json;

use crate::checkpoints::{purge, run};
use crate::settings::create_stream;
use crate::{LOG_LEVELS, Server, Store, WAIT, assert_orders, inbox};

const MARKER: (&str, &str) = ("Nats-Marker-Reason", "MaxAge");

impl Server {
    /// Publishes a marker after each order.
    async fn publish_with_markers(&self, orders: Range<u32>) {
        for order in orders {
            self.publish_orders(order..order + 1).await;
            self.publish(&[MARKER], "").await;
        }
    }

    /// Publishes an order to a subject of its own.
    async fn publish_with_ttl(&self, order: u32, ttl: &str) {
        let mut headers = HeaderMap::new();
        headers.insert("Nats-Msg-Id", format!("order-{order}"));
        headers.insert("Nats-TTL", ttl);
        let sent = (self.context).publish_with_headers(format!("orders.{order}"), headers, order.to_string().into());
        sent.await.unwrap().await.unwrap();
    }
}

async fn assert_no_dead_letters(inbox: &Inbox<Store>) {
    let dead = inbox.list_pending(PendingState::Dead, None, 10).await.unwrap();
    assert!(dead.is_empty(), "{dead:?}");
}

#[tokio::test]
async fn markers_of_the_server_are_acked_without_running_or_failing() {
    let server = Server::start().await;
    if !server.supports("delete markers") {
        return;
    }
    server.context.delete_stream("ORDERS").await.unwrap();
    // With one message per subject, a message's TTL may be shorter than that of its marker.
    let settings = json!({
        "subjects": ["orders.>"], "max_msgs_per_subject": 1, "subject_delete_marker_ttl": 3_600_000_000_000_u64
    });
    create_stream(&server, "ORDERS", settings).await;
    for order in 0..20 {
        let ttl = if order < 10 { "never" } else { "1s" };
        server.publish_with_ttl(order, ttl).await;
    }
    let stream = server.context.get_stream("ORDERS").await.unwrap();
    let has_markers = async || stream.get_info().await.unwrap().state.last_sequence == 30;
    WAIT.eventually("the markers", has_markers).await;
    server.configure(json!({})).await;

    for (ids, is_ordered) in [(IdSource::header("Nats-Msg-Id"), false), (IdSource::position(), true)] {
        let inbox = inbox();
        let mut consumer = server.until_caught_up(server.broker().await.ids(ids), &inbox);
        if is_ordered {
            consumer = consumer.in_order_of(|_| "key".into());
        }
        let counts = run(consumer).await;
        assert_eq!((counts.processed, counts.dead, counts.duplicates), (10, 0, 0));
        assert_eq!(server.deliveries().await, (20, 0));
        assert_orders(&inbox, 0..10);
        server.create_again(json!({})).await;
    }
}

#[tokio::test]
async fn message_that_copies_the_header_of_a_marker_is_not_skipped() {
    let (server, inbox) = (Server::with_durable(json!({})).await, inbox());
    server.publish(&[MARKER], "250").await;
    server.publish(&[MARKER, ("Nats-Msg-Id", "17")], "").await;
    server.publish(&[MARKER, ("Event-Id", "18")], "").await;
    server.publish(&[], "").await;
    let consumer = server.until_caught_up(server.broker().await.ids(IdSource::position()), &inbox);
    assert_eq!(run(consumer).await.processed, 4);
}

#[tokio::test]
async fn markers_leave_no_holes_in_the_checkpoint() {
    let (server, inbox) = (Server::with_durable(json!({})).await, inbox());
    let (logs, _collecting) = Logs::collect(LOG_LEVELS);
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let stopped = async { stopped.await.unwrap_or_default() };
    let consumer = Consumer::new(server.broker().await, inbox.clone()).until(stopped);
    let publish = async {
        for position in 1..=5 {
            if position % 2 == 0 {
                server.publish(&[MARKER], "").await;
            } else {
                server.publish_orders(position / 2..position / 2 + 1).await;
            }
            let is_covered = async || {
                let checkpoints = inbox.checkpoints().await.unwrap();
                checkpoints.iter().any(|one| one.covers(position.into()))
            };
            WAIT.eventually("the checkpoint", is_covered).await;
        }
        drop(stop);
    };
    tokio::join!(run(consumer), publish);
    let checkpoint = inbox.checkpoints().await.unwrap().remove(0);
    assert_eq!(checkpoint.finished.iter().count(), 1, "{checkpoint:?}");
    assert_eq!(logs.count_lines(&["WARN"]), 0, "{}", logs.take_text());
    assert_orders(&inbox, 0..3);
}

#[tokio::test]
async fn restore_rereads_the_messages_and_not_the_markers() {
    let (server, inbox) = (Server::with_durable(json!({})).await, inbox());
    server.publish_with_markers(0..5).await;
    server.consume(&inbox).await;
    let backup = inbox.store().backup();
    server.publish_with_markers(5..10).await;
    server.consume(&inbox).await;
    inbox.store().restore(&backup);
    let counts = server.consume(&inbox).await;
    assert_eq!((counts.reread, counts.processed, counts.unchecked), (5, 5, 0));
    assert_orders(&inbox, 0..10);
    assert_no_dead_letters(&inbox).await;
}

#[tokio::test]
async fn replay_is_skipped_after_the_newest_marker_has_expired() {
    let (server, inbox) = (Server::with_durable(json!({})).await, inbox());
    server.publish_with_markers(0..10).await;
    server.consume(&inbox).await;
    server.ask("STREAM.MSG.DELETE.ORDERS", json!({"seq": 20})).await;
    assert_eq!(server.consume(&inbox).await.unchecked, 0);
    purge(&inbox).await;
    server.create_again(json!({})).await;
    let counts = server.consume(&inbox).await;
    assert_eq!((counts.skipped, counts.processed), (10, 0));
    assert_orders(&inbox, 0..10);
    assert_no_dead_letters(&inbox).await;
}
