//! Tests of the INFO events about starting, and about taking over another instance's messages.

use std::time::Duration;

use inbox_consumer::{Broker, Consumer};
use inbox_test_support::{Logs, OneMessage, events};
use tokio::time::sleep;
use tracing::Level;

use crate::outbox::{event, outbox_with};
use crate::route_policies::{enqueue, message};
use crate::store::{Setup, handle};
use crate::timers::{Billing, MINUTE, SECOND, billing, effects};

const TAKEOVER: &str = "taking over a message";
const REDELIVERY: &str = "the broker redelivered a message";

#[tokio::test(start_paused = true)]
async fn consumer_logs_its_settings_once() {
    let setup = Setup::new();
    setup.publish(["a", "b"]);
    let consumer = setup.consumer().concurrency(3).batch(7).attempts(4);
    let run = async {
        consumer.run(handle).await.unwrap();
    };
    let lines = events(Level::INFO, "starting the consumer", Box::pin(run)).await;
    assert_eq!(lines.len(), 1, "{lines:?}");
    let values = ["group", "concurrency", "batch", "attempts"].map(|name| lines[0][name].as_str());
    assert_eq!(values, ["billing", "3", "7", "4"]);
    let source = Broker::source(&setup.broker);
    assert_eq!(lines[0]["source"], source.as_deref().unwrap_or("a broker"));
}

#[tokio::test(start_paused = true)]
async fn relay_logs_its_settings_once() {
    let (setup, outbox) = (Setup::new(), outbox_with([event("a")]).await);
    let relay = outbox.relay(setup.broker.clone()).until(sleep(SECOND));
    let run = async {
        relay.run().await.unwrap();
    };
    let lines = events(Level::INFO, "starting the", Box::pin(run)).await;
    assert_eq!(lines.len(), 1, "{lines:?}");
    assert_eq!(lines[0]["message"], "starting the outbox relay");
    assert_eq!(lines[0]["group"], outbox.inbox().group().as_str());
    assert_eq!(lines[0]["source"], "the store");
}

async fn consume(inbox: &Billing) {
    let consumer = Consumer::from_store(inbox.clone()).until(sleep(MINUTE / 2));
    consumer.run(handle).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn many_expired_leases_cause_one_line() {
    const ABANDONED: usize = 50;
    let inbox = billing();
    enqueue(&inbox, (0..ABANDONED).map(|number| message("job", &number.to_string()))).await;
    let taken = inbox.store().take(inbox.group(), u32::MAX, SECOND).await.unwrap();
    assert_eq!(taken.len(), ABANDONED);
    sleep(2 * SECOND).await;

    let (logs, _collecting) = Logs::collect(&[("", Level::INFO)]);
    consume(&inbox).await;
    assert_eq!(effects(&inbox).len(), ABANDONED);
    assert_eq!(logs.count_lines(&[TAKEOVER]), 1);
    let parts = ["INFO", TAKEOVER, "group=billing", "message_id=", "attempt=1"];
    assert_eq!(logs.count_lines(&parts), 1);
}

#[tokio::test(start_paused = true)]
async fn first_attempt_and_ordinary_retry_are_not_takeovers() {
    let inbox = billing();
    enqueue(&inbox, [message("job", "good"), message("job", "bad")]).await;
    let (logs, _collecting) = Logs::collect(&[("", Level::INFO)]);
    consume(&inbox).await;
    assert!(logs.count("code=message_failed") > 1);
    assert_eq!(logs.count_lines(&[TAKEOVER]), 0);
}

#[tokio::test(start_paused = true)]
async fn relay_logs_one_takeover() {
    let (setup, outbox) = (Setup::new(), outbox_with([event("a"), event("b")]).await);
    let inbox = outbox.inbox();
    let taken = inbox.store().take(inbox.group(), u32::MAX, SECOND).await.unwrap();
    assert_eq!(taken.len(), 2);
    sleep(2 * SECOND).await;

    let (logs, _collecting) = Logs::collect(&[("", Level::INFO)]);
    let relay = outbox.relay(setup.broker.clone()).until(sleep(MINUTE / 2));
    relay.run().await.unwrap();
    assert_eq!(setup.broker.unacknowledged(), 2);
    assert_eq!(logs.count_lines(&["INFO", TAKEOVER, "attempt=1"]), 1);
}

#[tokio::test(start_paused = true)]
async fn redeliveries_cause_one_line_and_first_deliveries_none() {
    for (redelivered, lines) in [(0, 0), (2, 1)] {
        let setup = Setup::new();
        setup.publish(["a", "b", "c"]);
        for fetched in setup.broker.fetch(redelivered).await.unwrap() {
            setup.broker.nack(&fetched.receipt, Duration::ZERO).await.unwrap();
        }
        let (logs, _collecting) = Logs::collect(&[("", Level::INFO)]);
        assert_eq!(setup.consumer().run(handle).await.unwrap().processed, 3);
        assert_eq!(logs.count_lines(&[REDELIVERY]), lines);
        assert_eq!(logs.count_lines(&["INFO", REDELIVERY, "deliveries=2"]), lines);
    }
}
