//! The server's responses to a publish: which make a dead letter, and which are outages.

use futures_util::StreamExt;
use inbox_consumer::{Outbox, Publisher};
use inbox_core::{ErrorKind, NewMessage, PendingState, Transactions};
use inbox_nats::async_nats::jetstream::consumer::pull::Config;
use inbox_nats::{JetStream, JetStreamPublisher};
use inbox_test_servers::Nats;
use serde_json::json;

use crate::log::one;
use crate::publisher::publish;
use crate::settings::create_stream;
use crate::{Server, WAIT, inbox};

type Headers<'h> = &'h [(&'h str, &'h str)];

fn event(id: &str, subject: &str, payload: &str, headers: Headers<'_>) -> NewMessage {
    let event = NewMessage::new(id, payload).unwrap().subject(subject);
    (headers.iter()).fold(event, |event, (name, value)| event.header(*name, *value))
}

async fn assert_fails(server: &Server, event: &NewMessage, code: u32, kind: ErrorKind) {
    let publisher = JetStreamPublisher::new(server.context.clone());
    let error = publisher.publish(&[&event.message]).await.remove(0).unwrap_err();
    let details = error.details();
    assert!(details.contains(&format!("error code {code}")), "{code}: {details}");
    assert_eq!(error.kind(), kind, "{details}");
}

#[tokio::test]
async fn headers_that_the_stream_rejects_are_permanent_failures() {
    const AT: (&str, &str) = ("Nats-Schedule", "@at 2100-01-01T00:00:00Z");
    const CRON: (&str, &str) = ("Nats-Schedule", "0 0 * * * *");
    const TARGET: (&str, &str) = ("Nats-Schedule-Target", "timed.target");
    let server = Server::start().await;
    let long = "a".repeat(70_000);
    let mut rows = vec![
        (10060, "orders.a", "", vec![("Nats-Expected-Stream", "other")]),
        (10070, "orders.a", "", vec![("Nats-Expected-Last-Msg-Id", "other")]),
        (10071, "orders.a", "", vec![("Nats-Expected-Last-Sequence", "7")]),
        (10097, "orders.a", "", vec![("Note", long.as_str())]),
        (10111, "orders.a", "", vec![("Nats-Rollup", "all")]),
    ];
    if server.supports("TTLs, counters or schedules") {
        let timed = json!({"subjects": ["timed.*"], "allow_msg_ttl": true, "allow_msg_schedules": true});
        create_stream(&server, "timed", timed).await;
        create_stream(&server, "counter", json!({"allow_msg_counter": true})).await;
        let no_sequence = ("Nats-Expected-Last-Subject-Sequence-Subject", "orders.b");
        let zone = ("Nats-Schedule-Time-Zone", "Nowhere/Town");
        rows.extend([
            (10165, "timed.a", "", vec![("Nats-TTL", "soon")]),
            (10166, "orders.a", "", vec![("Nats-TTL", "1h")]),
            (10168, "orders.a", "", vec![("Nats-Incr", "+1")]),
            (10169, "counter", "", vec![]),
            (10170, "counter", "250", vec![("Nats-Incr", "+1")]),
            (10171, "counter", "", vec![("Nats-Incr", "one")]),
            (10188, "orders.a", "", vec![AT, TARGET]),
            (10189, "timed.a", "", vec![("Nats-Schedule", "soon"), TARGET]),
            (10190, "timed.a", "", vec![AT]),
            (10191, "timed.a", "", vec![AT, TARGET, ("Nats-Schedule-TTL", "soon")]),
            (10192, "timed.a", "", vec![AT, TARGET, ("Nats-Rollup", "all")]),
            (10193, "orders.a", "", vec![no_sequence]),
            (10203, "timed.a", "", vec![AT, TARGET, ("Nats-Schedule-Source", "*")]),
            (10212, "timed.a", "", vec![("Nats-Scheduler", "timed.b")]),
            (10223, "timed.a", "", vec![CRON, TARGET, zone]),
        ]);
    }
    for (code, subject, payload, headers) in rows {
        let event = event(&code.to_string(), subject, payload, &headers);
        assert_fails(&server, &event, code, ErrorKind::InvalidInput).await;
    }
}

#[tokio::test]
async fn rejected_message_becomes_a_dead_letter_and_the_relay_continues() {
    let (server, inbox) = (Server::start().await, inbox());
    if !server.supports("schedules") {
        return;
    }
    let (outbox, mut tx) = (Outbox::new(&inbox).unwrap(), inbox.store().begin().await.unwrap());
    let rejected = event("rejected", "orders.a", "", &[("Nats-Schedule", "@hourly")]);
    for event in [rejected, event("good", "orders.a", "", &[])] {
        let _ = outbox.send(&mut tx, event).await.unwrap();
    }
    inbox.store().commit(tx).await.unwrap();
    let relay = outbox.relay(JetStreamPublisher::new(server.context.clone()));
    let counts = relay.counts();
    tokio::spawn(relay.run());
    let is_done = || (counts.get().processed, counts.get().dead) == (1, 1);
    WAIT.until("both messages", is_done).await;
    let dead = outbox.inbox().list_pending(PendingState::Dead, None, 10).await.unwrap();
    assert_eq!(dead[0].message.original_id, "rejected");
}

/// A responder imitates the server, because a test cannot provoke these errors, or the publisher prevents them.
#[tokio::test]
async fn other_errors_are_classified_by_their_code_and_not_their_status() {
    let server = Server::start().await;
    let client = server.context.client();
    let mut requests = client.subscribe("imitated").await.unwrap();
    tokio::spawn(async move {
        while let Some(request) = requests.next().await {
            let code: u32 = std::str::from_utf8(&request.payload).unwrap().parse().unwrap();
            let response = json!({"error": {"code": 400, "err_code": code, "description": "imitated"}});
            let reply = request.reply.unwrap();
            client.publish(reply, response.to_string().into()).await.unwrap();
        }
    });
    let permanent = [
        10109, 10164, 10172, 10174, 10175, 10176, 10177, 10179, 10185, 10199, 10200, 10201, 10205, 10206, 10207, 10208,
        10227,
    ];
    let temporary = [
        10002, 10008, 10009, 10023, 10028, 10047, 10077, 10118, 10120, 10158, 10163, 10167, 10194, 10210, 10211, 19999,
    ];
    for (codes, kind) in [
        (&permanent[..], ErrorKind::InvalidInput),
        (&temporary[..], ErrorKind::Unavailable),
    ] {
        for code in codes {
            let event = event("17", "imitated", &code.to_string(), &[]);
            assert_fails(&server, &event, *code, kind).await;
        }
    }
}

#[tokio::test]
async fn full_account_is_an_outage_and_takes_the_message_later() {
    let account = "no_auth_user: shop\naccounts { SHOP { users: [{user: shop}], jetstream { max_file: 10000 } } }";
    let server = Server::on(Nats::start_with(account)).await;
    let [first, second] = ["1", "2"].map(|id| event(id, "orders.a", &"a".repeat(6_000), &[]));
    assert_eq!(publish(&server, &[first]).await, [None]);
    assert_fails(&server, &second, 10002, ErrorKind::Unavailable).await;
    server.ask("STREAM.PURGE.ORDERS", json!({})).await;
    assert_eq!(publish(&server, &[second]).await, [None]);
    let stream = server.context.get_stream("ORDERS").await.unwrap();
    assert_eq!(stream.cached_info().state.messages, 1);
}

#[tokio::test]
async fn message_above_the_limit_of_file_storage_is_a_permanent_failure() {
    let server = Server::on(Nats::start_with("max_payload: 40MB")).await;
    if server.supports("size limit for file storage") {
        let event = event("17", "orders.a", &"a".repeat(32 << 20), &[]);
        assert_fails(&server, &event, 10077, ErrorKind::InvalidInput).await;
    }
}

#[tokio::test]
async fn forwarded_message_is_published_without_the_headers_of_its_previous_stream() {
    let server = Server::start().await;
    create_stream(&server, "upstream", json!({})).await;
    create_stream(&server, "sourced", json!({"sources": [{"name": "upstream"}]})).await;
    let original = event("17", "upstream", "250", &[("Note", "kept")]);
    assert_eq!(publish(&server, &[original]).await, [None]);
    let consumer = server.context.create_consumer_on_stream(Config::default(), "sourced");
    let received = one(&JetStream::new(consumer.await.unwrap()).unwrap()).await.message;
    assert!(received.headers.get("Nats-Stream-Source").is_some());

    let mut forwarded = event("18", "orders.a", "250", &[]);
    forwarded.message.headers = received.headers;
    let forwarded = forwarded
        .header("Nats-Batch-Id", "7")
        .header("Nats-Batch-Sequence", "2");
    assert_eq!(
        publish(&server, &[forwarded.header("Nats-Batch-Commit", "1")]).await,
        [None]
    );
    let broker = JetStream::new(server.consumer(Config::default()).await).unwrap();
    let stored = one(&broker).await.message;
    let names: Vec<&str> = stored.headers.iter().map(|(name, _)| name).collect();
    assert_eq!(names, ["Inbox-Subject", "Nats-Msg-Id", "Note"]);
}
