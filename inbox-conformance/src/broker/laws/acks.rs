//! Tests of acks, nacks and ack deadline extension.

use std::time::Duration;

use inbox_consumer::Broker;
use tokio::time::Instant;

use crate::broker::client::Client;
use crate::broker::context::{Checked, Context, Stop, ensure};
use crate::broker::fixture::Fixture;

const DELAY: Duration = Duration::from_secs(1);

/// A delivery count above the default delivery limit of RabbitMQ's quorum queues.
const MANY_DELIVERIES: u32 = 25;

pub(super) async fn unacknowledged<F: Fixture>(cx: &Context<F>) -> Checked {
    cx.likely_cause("automatic acks or offset commits are enabled, or `close` acks every fetched message");
    let ids = ["a", "b", "c"];
    cx.publish(&ids).await?;
    let mut client = Client::connect(cx).await?;
    client.receive_all(&ids).await?;
    client = client.restart().await?;
    client.receive_all(&ids).await?;
    client.crash().await?.receive_all(&ids).await.map(drop)
}

pub(super) async fn acknowledged<F: Fixture>(cx: &Context<F>) -> Checked {
    cx.likely_cause("acks are buffered and `close` does not send them, or the committed offset is one too low");
    let ids = ["a", "b", "c", "d"];
    cx.publish(&ids).await?;
    let mut client = Client::connect(cx).await?;
    let deliveries = client.receive_all(&ids).await?;
    client.ack(&deliveries[2]).await?;
    client.ack_batch(&[&deliveries[1], &deliveries[0]]).await?;
    client = client.restart().await?;
    // We acked "a", "b" and "c", but not "d". Wait for "d" to be redelivered. If the acks were lost, the other three
    // messages would come back at about the same time.
    client.receive("d").await?;
    client.fetch_for(DELAY / 4).await?;
    for id in &ids[..3] {
        ensure!(
            !client.has_fetched(id),
            "message {id} was redelivered although it had been acked"
        );
    }
    Ok(())
}

pub(super) async fn any_order<F: Fixture>(cx: &Context<F>) -> Checked {
    cx.likely_cause("an ack also covers earlier messages; commit the offset only up to the first unacked message");
    let ids = ["a", "b", "c", "d", "e", "f"];
    cx.publish(&ids).await?;
    let mut client = Client::connect(cx).await?;
    let deliveries = client.receive_all(&ids).await?;
    client.ack(&deliveries[5]).await?;
    client
        .ack_batch(&[&deliveries[2], &deliveries[0], &deliveries[4]])
        .await?;
    client.restart().await?.receive_all(&["b", "d"]).await.map(drop)
}

pub(super) async fn nack<F: Fixture>(cx: &Context<F>) -> Checked {
    cx.likely_cause(
        "the broker does not support delayed redelivery; keep the nacked message in memory, unacked, until its delay \
         ends",
    );
    cx.publish(&["a"]).await?;
    let mut client = Client::connect(cx).await?;
    let deadline = client
        .broker
        .ack_deadline()
        .and_then(|deadline| Instant::now().checked_add(deadline));
    let delivery = client.receive("a").await?;
    let nacked = Instant::now();
    client.nack(&delivery, DELAY).await?;
    let delivery = client.receive("a").await?;
    let is_due = nacked.elapsed() >= DELAY * 9 / 10 || deadline.is_some_and(|deadline| deadline <= Instant::now());
    ensure!(is_due, "the message was redelivered after only {:?}", nacked.elapsed());

    cx.likely_cause("a nacked message was acked while it waited in memory");
    client.nack(&delivery, DELAY).await?;
    client = client.restart().await?;
    let delivery = client.receive("a").await?;

    cx.likely_cause("`nack` or `fetch` sleeps for the delay");
    client.nack(&delivery, Duration::from_secs(600)).await?;
    cx.publish(&["b"]).await?;
    client.receive("b").await.map(drop)
}

pub(super) async fn unlimited<F: Fixture>(cx: &Context<F>) -> Checked {
    cx.likely_cause("the subscription has a delivery limit");
    cx.publish(&["a"]).await?;
    let mut client = Client::connect(cx).await?;
    for _ in 0..MANY_DELIVERIES {
        let delivery = client.receive("a").await?;
        client.nack(&delivery, Duration::ZERO).await?;
    }
    Ok(())
}

pub(super) async fn extend<F: Fixture>(cx: &Context<F>) -> Checked {
    cx.likely_cause("`extend` does not restart the deadline, or `ack_deadline` differs from the broker's setting");
    let mut client = Client::connect(cx).await?;
    let Some(deadline) = client.broker.ack_deadline() else {
        return Err(Stop::DoesNotApply("the broker has no ack deadline".into()));
    };
    // The test passes as soon as `extend` keeps one message from being redelivered. Try up to five messages, because a
    // slow machine can miss an ack deadline even though `extend` works.
    for id in ["a", "b", "c", "d", "e"] {
        cx.publish(&[id]).await?;
        let delivery = client.receive(id).await?;
        let start = Instant::now();
        while start.elapsed() < deadline * 3 / 2 {
            client.extend(&delivery).await?;
            client.fetch_for(deadline / 4).await?;
        }
        if !client.has_fetched(id) {
            return client.receive(id).await.map(drop);
        }
    }
    Err(Stop::Broken(
        "every message was redelivered while its deadline was being extended".into(),
    ))
}
