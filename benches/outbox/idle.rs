//! The time from the start of a commit until the broker has confirmed its message, if the relay was idle.

use std::time::{Duration, Instant};

use inbox::nats::JetStreamPublisher;
use inbox::{Message, MessageId, NewMessage, Publisher, Result, async_trait};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::time::sleep;

use crate::setup::{INVOICES, Setup, median};

const ROUNDS: u32 = 51;

#[derive(Debug, Clone, Copy)]
enum Way {
    CommitThenPublish,
    SendInHandler,
    SendInOwnTransaction,
}

/// Reports the time of each confirmation for [`INVOICES`].
pub(crate) struct Observed(pub(crate) JetStreamPublisher, pub(crate) UnboundedSender<Instant>);

#[async_trait]
impl Publisher for Observed {
    async fn publish(&self, messages: &[&Message]) -> Vec<Result<()>> {
        let results = self.0.publish(messages).await;
        if messages.iter().any(|message| message.subject == INVOICES) {
            self.1.send(Instant::now()).unwrap();
        }
        results
    }
}

pub(crate) async fn compare(setup: &Setup) {
    setup.fill(0).await;
    let (confirm, mut confirmed) = unbounded_channel();
    let publisher = Observed(JetStreamPublisher::new(setup.context.clone()), confirm.clone());
    let relay = tokio::spawn(setup.outbox.relay(publisher).run());
    let mut ways = [Way::CommitThenPublish, Way::SendInHandler, Way::SendInOwnTransaction].map(|way| (way, Vec::new()));
    for round in 0..ROUNDS {
        for (way, times) in &mut ways {
            sleep(Duration::from_millis(100)).await;
            let start = announce(setup, *way, format!("{way:?}-{round}"), &confirm).await;
            times.push((confirmed.recv().await.unwrap() - start).as_secs_f64() * 1e3);
        }
    }
    setup.outbox.drained().await.unwrap();
    relay.abort();
    setup.check_and_clear(3 * ROUNDS).await;
    let medians = ways.map(|(way, times)| (format!("{way:?}"), median(times)));
    for (way, time) in &medians {
        println!("{way:<24} {time:>7.2} ms {:>6.2}", time / medians[0].1);
    }
}

/// Returns when the commit began.
async fn announce(setup: &Setup, way: Way, id: String, confirm: &UnboundedSender<Instant>) -> Instant {
    let event = NewMessage::new(&id, "250").unwrap().subject(INVOICES);
    if matches!(way, Way::SendInOwnTransaction) {
        let mut tx = setup.pool.begin().await.unwrap();
        setup.outbox.send(&mut tx, event).await.unwrap();
        let start = Instant::now();
        tx.commit().await.unwrap();
        return start;
    }
    let processed = setup.inbox.process(MessageId::new(&id).unwrap(), async |tx| {
        if matches!(way, Way::SendInHandler) {
            setup.outbox.send(tx, event).await?;
        }
        Ok::<_, inbox::Error>(Instant::now())
    });
    let inbox::Outcome::Processed(start) = processed.await.unwrap() else {
        panic!("{id} is not new");
    };
    if matches!(way, Way::CommitThenPublish) {
        setup.publish(vec![(id, INVOICES.into(), "250".into())]).await;
        confirm.send(Instant::now()).unwrap();
    }
    start
}
