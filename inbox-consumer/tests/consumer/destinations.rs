//! No destination of a relay holds another one up.

use std::sync::atomic::Ordering;
use std::time::Duration;

use inbox_consumer::{Outbox, Status};
use inbox_core::{Enqueued, ErrorKind, MessageId, NewMessage, Transactions};
use tokio::time::{Instant, sleep};

use crate::outbox::{Answer, Scripted, drain, event, outbox_with};
use crate::store::Store;

const SECOND: Duration = Duration::from_secs(1);

fn broken_until(end: Instant, answer: Answer) -> Scripted {
    Scripted::new(move |message, _| match &*message.subject {
        "broken" if Instant::now() < end => answer,
        _ => Answer::Confirms,
    })
}

pub(crate) async fn send(outbox: &Outbox<Store>, message: NewMessage) {
    let sent = outbox.inbox().process(
        MessageId::new(format!("cause of {}", message.message.id)).unwrap(),
        async |tx| outbox.send(tx, message.clone()).await,
    );
    assert!(sent.await.unwrap().may_acknowledge());
}

#[tokio::test(start_paused = true)]
async fn full_or_silent_destination_delays_no_other_and_gets_few_probes() {
    for answer in [Answer::IsDown, Answer::Hangs] {
        let outbox = outbox_with((0..300).map(|n| event(n.to_string()).subject("broken"))).await;
        let broker = broken_until(Instant::now() + 60 * SECOND, answer);
        let relay = tokio::spawn(outbox.relay(broker.clone()).batch(20).run());
        for second in 1..=20 {
            sleep(SECOND).await;
            send(&outbox, event(format!("key-{second}"))).await;
            // The clock is simulated.
            sleep(SECOND / 100).await;
            assert_eq!(broker.ids().len(), second);
        }
        let tries = broker.answers.load(Ordering::Relaxed) - 20;
        assert!(tries < 2 * 20 + 15, "{tries} for two batches and the probes");
        let waiting = outbox
            .inbox()
            .find_pending(MessageId::new("299").unwrap())
            .await
            .unwrap()
            .unwrap();
        assert!(waiting.message.attempt <= 1 && !waiting.error.is_empty(), "{waiting:?}");

        assert_eq!(outbox.drained().await.unwrap().dead, 0);
        assert_eq!(broker.ids().len(), 320);
        relay.abort();
    }
}

#[tokio::test(start_paused = true)]
async fn key_waits_for_its_message_to_a_silent_destination() {
    let outbox = outbox_with([
        event("a-1"),
        event("a-2").subject("broken"),
        event("a-3"),
        event("b-1"),
        event("b-2"),
    ])
    .await;
    let broker = broken_until(Instant::now() + 30 * SECOND, Answer::Hangs);
    drain(&outbox, &broker).await;
    assert_eq!(broker.ids(), ["a-1", "b-1", "b-2", "a-2", "a-3"]);
}

#[tokio::test(start_paused = true)]
async fn one_message_that_always_fails_does_not_close_its_destination() {
    let outbox = outbox_with([event("bad")]).await;
    let broker = Scripted::new(|message, _| {
        if message.original_id == "bad" {
            Answer::IsDown
        } else {
            Answer::Confirms
        }
    });
    let relay = tokio::spawn(outbox.relay(broker.clone()).run());
    sleep(60 * SECOND).await;
    send(&outbox, event("good")).await;
    sleep(60 * SECOND).await;
    assert_eq!(broker.ids(), ["good"]);
    relay.abort();
}

#[tokio::test(start_paused = true)]
async fn batch_is_sent_in_order_with_an_answer_for_each_message() {
    let outbox = outbox_with([event("a-1")]).await;
    let store = outbox.inbox().store();
    let mut tx = store.begin().await.unwrap();
    let sent = outbox
        .send_batch(&mut tx, ["a-3", "a-1", "a-2", "a-3"].map(event))
        .await
        .unwrap();
    assert_eq!(
        sent,
        [Enqueued::New, Enqueued::Duplicate, Enqueued::New, Enqueued::Duplicate]
    );
    let checked = outbox
        .send_batch_checked(&mut tx, [event("a-2").subject("other"), event("a-4")])
        .await
        .unwrap();
    let checked: Vec<_> = checked
        .into_iter()
        .map(|sent| sent.map_err(|error| error.kind()))
        .collect();
    assert_eq!(checked, [Err(ErrorKind::PayloadMismatch), Ok(Enqueued::New)]);
    store.commit(tx).await.unwrap();

    let broker = Scripted::new(|_, _| Answer::Confirms);
    drain(&outbox, &broker).await;
    assert_eq!(broker.ids(), ["a-1", "a-3", "a-2", "a-4"]);
}

#[tokio::test(start_paused = true)]
async fn relay_is_ready_again_when_it_has_nothing_left_to_publish() {
    let outbox = outbox_with([event("a")]).await;
    let relay = outbox.relay(Scripted::new(|_, _| Answer::IsDown));
    let (status, running) = (relay.status(), tokio::spawn(relay.run()));
    sleep(200 * SECOND).await;
    assert_eq!(status.get(), Status::BrokerUnavailable);
    drain(&outbox, &Scripted::new(|_, _| Answer::Confirms)).await;
    sleep(100 * SECOND).await;
    assert_eq!(status.get(), Status::Working);
    running.abort();
}
