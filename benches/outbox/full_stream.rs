//! The time from the start of a commit until a healthy stream has confirmed its message, while another stream is full.

use std::time::{Duration, Instant};

use inbox::NewMessage;
use inbox::nats::JetStreamPublisher;
use inbox::nats::async_nats::jetstream::stream::{Config, DiscardPolicy};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::sync::oneshot;
use tokio::time::sleep;

use crate::idle::Observed;
use crate::setup::{INVOICES, Setup, median};

const ROUNDS: u32 = 51;
const FULL: &str = "full";
const REFUSED: u32 = 10_000;

pub(crate) async fn compare(setup: &Setup) {
    setup.fill(0).await;
    let full = Config {
        max_messages: 1,
        discard: DiscardPolicy::New,
        ..Config::from(FULL)
    };
    setup.context.create_stream(full).await.unwrap();
    let ((confirm, mut confirmed), (stop, stopped)) = (unbounded_channel(), oneshot::channel::<()>());
    let relay = setup
        .outbox
        .relay(Observed(JetStreamPublisher::new(setup.context.clone()), confirm));
    let relay = tokio::spawn(relay.until(async { drop(stopped.await) }).run());

    let alone = times(setup, "alone", &mut confirmed).await;
    let refused = (0..REFUSED).map(|n| NewMessage::new(format!("refused-{n}"), "250").unwrap().subject(FULL));
    let mut tx = setup.pool.begin().await.unwrap();
    setup
        .outbox
        .send_batch(&mut tx, refused.collect::<Vec<_>>())
        .await
        .unwrap();
    tx.commit().await.unwrap();
    let beside = times(setup, "beside", &mut confirmed).await;

    drop(stop);
    relay.await.unwrap().unwrap();
    setup.context.delete_stream(FULL).await.unwrap();
    setup.check_and_clear(2 * ROUNDS).await;
    let slowest = |times: &[f64]| times.iter().copied().fold(0.0, f64::max);
    for (name, times) in [("alone", &alone), ("beside a full stream", &beside)] {
        let (usual, worst) = (median(times.clone()), slowest(times));
        println!(
            "{name:<24} {usual:>7.2} ms {:>6.2}, slowest {worst:>8.2} ms {:>6.2}",
            usual / median(alone.clone()),
            worst / slowest(&alone)
        );
    }
}

/// Returns the milliseconds of each message. The first follows at once, while the relay still tries the full stream.
async fn times(setup: &Setup, name: &str, confirmed: &mut UnboundedReceiver<Instant>) -> Vec<f64> {
    let mut times = Vec::new();
    for round in 0..ROUNDS {
        let event = NewMessage::new(format!("{name}-{round}"), "250").unwrap();
        let mut tx = setup.pool.begin().await.unwrap();
        setup.outbox.send(&mut tx, event.subject(INVOICES)).await.unwrap();
        let start = Instant::now();
        tx.commit().await.unwrap();
        times.push((confirmed.recv().await.unwrap() - start).as_secs_f64() * 1e3);
        sleep(Duration::from_millis(100)).await;
    }
    times
}
