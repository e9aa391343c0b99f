//! Tests of lost connections and client crashes.

use std::time::Duration;

use inbox_consumer::{Broker, DeliveryOrder, Fetched};

use crate::broker::client::Client;
use crate::broker::context::{Checked, Context, Stop, ensure};
use crate::broker::fixture::Fixture;

const MAX_CRASHES: u32 = 4;

/// Returns whether a consumer would assume that this message may have crashed an earlier process. The consumer moves
/// such a message to the database, where it can count the attempts across crashes.
pub(super) const fn is_suspect<R>(delivery: &Fetched<R>) -> bool {
    delivery.is_suspect || delivery.deliveries > 2
}

pub(super) async fn reconnect<F: Fixture>(cx: &Context<F>) -> Checked {
    cx.likely_cause(
        "`fetch` does not resubscribe after a lost connection, or its error is not `ErrorKind::Unavailable`",
    );
    cx.publish(&["a"]).await?;
    let mut client = Client::connect(cx).await?;
    let old = client.receive("a").await?;
    cx.disconnect().await?;
    cx.publish(&["b"]).await?;
    client.receive("b").await?;
    // Nack with the receipt from the lost connection. Whether or not that works, the message must be redelivered.
    let _ = client.nack(&old, Duration::ZERO).await;
    client.receive("a").await.map(drop)
}

pub(super) async fn stale_receipts<F: Fixture>(cx: &Context<F>) -> Checked {
    cx.likely_cause(
        "a receipt holds only a delivery tag, which the next connection reuses; also store the connection's identity \
         in it",
    );
    let mut client = Client::connect(cx).await?;
    // Some brokers number deliveries per connection. Ack "a" first, so that "b" is delivery 2. After the reconnect, "b"
    // comes back as delivery 1, and a different message is delivery 2. An ack with the old receipt of "b" could then
    // hit that other message.
    cx.publish(&["a"]).await?;
    let first = client.receive("a").await?;
    client.ack(&first).await?;
    cx.publish(&["b"]).await?;
    let stale = client.receive("b").await?;
    cx.disconnect().await?;
    let later = ["c", "d"];
    cx.publish(&later).await?;
    client.receive_all(&later).await?;
    // Ack with the receipt from the lost connection. The ack may fail, but it must not apply to another message: "c"
    // and "d" must still be redelivered.
    let _ = client.ack(&stale).await;
    client.restart().await?.receive_all(&later).await.map(drop)
}

pub(super) async fn crashes<F: Fixture>(cx: &Context<F>) -> Checked {
    cx.likely_cause(
        "the broker sets neither `deliveries` nor `is_suspect`, or sets them only for the first unacked message",
    );
    cx.publish(&["a", "b", "c"]).await?;
    let mut client = Client::connect(cx).await?;
    client.receive("b").await?;
    for _ in 0..MAX_CRASHES {
        client = client.crash().await?;
        if is_suspect(&client.receive("b").await?) {
            return Ok(());
        }
    }
    Err(Stop::Broken(
        "the message is not marked as a suspect, so it could crash consumers forever".into(),
    ))
}

pub(super) async fn order<F: Fixture>(cx: &Context<F>) -> Checked {
    cx.likely_cause("the broker delivers new messages while a crashed client's messages wait for their ack deadline");
    let mut client = Client::connect(cx).await?;
    if client.broker.keep_order() == DeliveryOrder::Unknown {
        return Err(Stop::DoesNotApply("the broker does not promise ordering".into()));
    }
    let ids = ["a", "b", "c", "d"];
    cx.publish(&ids[..2]).await?;
    client.receive_all(&ids[..2]).await?;
    client = client.crash().await?;
    client.broker.keep_order();
    cx.publish(&ids[2..]).await?;
    for (index, id) in ids.into_iter().enumerate() {
        let is_new = |delivery: &Fetched<_>| ids[index..].contains(&&*delivery.message.original_id);
        let next = client
            .receive_where("the next message", is_new)
            .await?
            .message
            .original_id;
        ensure!(next == id, "message {next} overtook message {id}");
    }
    Ok(())
}
