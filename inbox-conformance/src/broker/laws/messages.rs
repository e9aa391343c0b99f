//! Tests of the messages that a fetch returns.

use std::time::Duration;

use inbox_core::{Headers, MessageId};

use super::failures::is_suspect;
use crate::broker::client::Client;
use crate::broker::context::{Checked, Context, ensure};
use crate::broker::fixture::Fixture;

/// Bytes that are not UTF-8.
pub(super) const BINARY: &[u8] = b"\x00\xff\xfe\r\n\x80";

pub(super) async fn delivery<F: Fixture>(cx: &Context<F>) -> Checked {
    cx.likely_cause(
        "a new subscription starts at the end of the stream, or converting a delivery changes or omits a field",
    );
    let headers = Headers::from_iter([("City", "Zürich")]);
    let large = vec![b'x'; 200_000];
    let messages = [("binary", BINARY), ("empty", &[]), ("large", &large)];
    for (id, payload) in messages {
        cx.step(format!("publish {id}"));
        cx.fixture.publish(Some(id), &headers, payload).await?;
    }
    let mut client = Client::connect(cx).await?;
    for (id, payload) in messages {
        let delivery = client.receive(id).await?;
        let message = &delivery.message;
        ensure!(
            message.id == MessageId::new(id)?,
            "the message arrived with the id {}",
            message.id
        );
        ensure!(
            message.payload == payload,
            "the message arrived with a different payload of {} bytes",
            message.payload.len()
        );
        ensure!(
            message.headers.get("City") == Some("Zürich"),
            "the message arrived with the headers {:?}",
            message.headers
        );
        ensure!(
            delivery.invalid.is_none(),
            "the message is marked as invalid: {:?}",
            delivery.invalid
        );
        ensure!(delivery.deliveries > 0, "a delivery count of 0");
        ensure!(!is_suspect(&delivery), "a new message is marked as a crash suspect");
    }
    Ok(())
}

pub(super) async fn limit<F: Fixture>(cx: &Context<F>) -> Checked {
    cx.likely_cause("`fetch` waits for a message without a timeout");
    let mut client = Client::connect(cx).await?;
    client.limit = 2;
    cx.step("fetch from the empty subscription");
    client.fetch_for(Duration::ZERO).await?;

    cx.likely_cause("`fetch` returns everything that the client has buffered, or drops the messages beyond the limit");
    let ids = ["a", "b", "c", "d", "e", "f", "g"];
    cx.publish(&ids).await?;
    for id in ids {
        let delivery = client.receive(id).await?;
        client.ack(&delivery).await?;
    }
    Ok(())
}

pub(super) async fn binary_headers<F: Fixture>(cx: &Context<F>) -> Checked {
    cx.likely_cause("header values are converted to text");
    cx.step("publish message a with a binary header");
    cx.fixture
        .publish(Some("a"), &Headers::from_iter([("Signature", BINARY)]), b"a")
        .await?;
    let delivery = Client::connect(cx).await?.receive("a").await?;
    let value = delivery.message.headers.get_bytes("Signature");
    ensure!(
        value == Some(BINARY),
        "the header arrived with the value {value:?} instead of {BINARY:?}"
    );
    Ok(())
}

pub(super) async fn missing_id<F: Fixture>(cx: &Context<F>) -> Checked {
    cx.likely_cause("deliveries do not pass through `IdSource::identify`, or their `origin` is not unique");
    let mut ids = Vec::new();
    let mut client = Client::connect(cx).await?;
    for payload in [b"1", b"2"] {
        cx.step("publish a message without an id");
        cx.fixture.publish(None, &Headers::new(), payload).await?;
        let delivery = client
            .receive_where("it", |delivery| delivery.message.payload == payload)
            .await?;
        ensure!(delivery.invalid.is_some(), "the message is not marked as invalid");
        ensure!(
            !ids.contains(&delivery.message.id),
            "two messages without an id got the same id, so the second would be dropped as a duplicate"
        );
        ids.push(delivery.message.id);
        client.ack(&delivery).await?;
        // Reconnect, so that ids derived from a per-connection counter would collide.
        client = client.restart().await?;
    }
    Ok(())
}
