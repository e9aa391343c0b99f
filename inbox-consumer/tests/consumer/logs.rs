//! Tests of the log events about a message.

use std::time::Duration;

use inbox_consumer::{Consumer, MemoryBroker, Route, Routes};
use inbox_core::{BoxError, Headers, Inbox, MemoryInbox, Message};
use inbox_test_support::{Logs, all_events, has_code};
use tokio::time::sleep;
use tracing::{Level, Span};

use crate::store::{Setup, Tx, handle};

#[tokio::test(start_paused = true)]
async fn log_events_contain_the_original_message_id() {
    let setup = Setup::new();
    let headers = Headers::from_iter([("Message-Id", "bad order-17"), ("TraceParent", "00-4bf9-00f0-01")]);
    setup.broker.publish_with_headers("orders.new", headers, "bad");
    let handler = async |tx: &mut Tx, message: &Message| {
        tracing::info!("billing");
        handle(tx, message).await
    };
    let log = all_events(async {
        setup.consumer().attempts(2).run(handler).await.unwrap();
    })
    .await;
    for (level, text, attempts) in [
        (Level::INFO, "billing", vec!["1", "2"]),
        (Level::WARN, "code=message_failed", vec!["1", "2"]),
        (Level::ERROR, "code=dead_letter", vec!["2"]),
    ] {
        let lines = log.iter().filter(|(_, fields)| {
            if level == Level::INFO {
                fields["message"] == text
            } else {
                has_code(fields, text)
            }
        });
        let lines: Vec<_> = lines
            .inspect(|line| assert_eq!(line.0, level))
            .map(|(_, fields)| fields)
            .collect();
        assert_eq!(
            lines.iter().map(|fields| &*fields["attempt"]).collect::<Vec<_>>(),
            attempts,
            "{text}"
        );
        for fields in lines {
            assert_eq!(fields["message_id"], "bad order-17");
            assert_eq!((&*fields["group"], &*fields["subject"]), ("billing", "orders.new"));
            assert_eq!(
                (&*fields["origin"], &*fields["traceparent"]),
                ("message 0", "00-4bf9-00f0-01")
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn broken_order_lost_lease_and_refused_message_are_logged() {
    let log = all_events(async {
        crate::troubles::cause_each_once().await;
    })
    .await;
    for (level, text, id) in [
        (Level::WARN, "code=out_of_order_*", "a 0"),
        (Level::WARN, "code=lease_lost", "slow"),
        (Level::ERROR, "code=message_not_stored", "bad huge"),
    ] {
        let lines = log.iter().filter(|(_, fields)| has_code(fields, text));
        let lines: Vec<_> = lines.map(|(level, fields)| (*level, &*fields["message_id"])).collect();
        assert_eq!(lines, [(level, id)], "{text}");
    }
}

#[tokio::test(start_paused = true)]
async fn messages_that_are_older_than_the_retention_cause_one_warning() {
    const MOMENT: Duration = Duration::from_millis(1);
    for (retention, expected) in [(MOMENT, 1), (Duration::from_secs(3_600), 0)] {
        let broker = MemoryBroker::new();
        broker.publish("orders", "a", "");
        broker.publish("orders", "b", "");
        // Messages age by the real clock.
        std::thread::sleep(2 * MOMENT);
        let inbox = Inbox::new(MemoryInbox::with_state(Vec::new()), "billing").unwrap();
        let consumer = Consumer::new(broker.clone(), inbox).retention(retention);
        let consumer = consumer.until(async move { broker.drained().await });
        let log = all_events(async {
            consumer.run(handle).await.unwrap();
        })
        .await;
        let warnings = log
            .iter()
            .filter(|(_, fields)| has_code(fields, "code=message_older_than_retention"));
        assert_eq!(warnings.count(), expected);
    }
}

/// Asserts that there is such a line, and that each names the message and its group.
fn assert_names(logs: &Logs, text: &str, id: &str) {
    let named = logs.count_lines(&[text, &format!("message_id={id:?}"), "group=", "billing"]);
    assert!(
        named > 0 && named == logs.count_lines(&[text]),
        "{text}: {}",
        logs.take_text()
    );
}

#[tokio::test(start_paused = true)]
async fn level_warn_names_the_message_and_its_group() {
    let (logs, _collecting) = Logs::warnings();
    let setup = Setup::new();
    setup.publish(["bad order"]);
    setup.consumer().attempts(2).run(handle).await.unwrap();
    assert_names(&logs, "code=message_failed", "bad order");
    assert_names(&logs, "code=dead_letter", "bad order");
    assert_eq!(
        logs.count_lines(&["code=dead_letter", "subject=\"orders\"", "attempt=2"]),
        1
    );

    crate::troubles::cause_each_once().await;
    assert_names(&logs, "code=out_of_order_*", "a 0");
    assert_names(&logs, "code=lease_lost", "slow");
    assert_names(&logs, "code=message_not_stored", "bad huge");

    let setup = Setup::new();
    setup.publish(["unconfirmed"]);
    let consumer = setup.consumer().until(sleep(Duration::from_secs(1)));
    let cut_off = async |_: &mut Tx, _: &Message| {
        setup.broker.set_available(false);
        Ok::<_, BoxError>(())
    };
    consumer.run(cut_off).await.unwrap();
    assert_names(&logs, "code=broker_ack_unconfirmed", "unconfirmed");
}

#[tokio::test(start_paused = true)]
async fn level_warn_names_the_group_in_warnings_of_routes() {
    let (logs, _collecting) = Logs::warnings();
    let setup = Setup::new();
    setup.broker.publish("orders", "no text", [0xff]);
    let nothing = async |_: &mut Tx, (): ()| Ok::<_, BoxError>(());
    let routes = Routes::new(()).on(Route::subject("orders").in_order_of(|key: String| key), nothing);
    setup.consumer().run_parallel(routes).await.unwrap();
    assert_names(&logs, "code=ordering_key_unreadable", "no text");
}

#[tokio::test(start_paused = true)]
async fn level_warn_creates_no_span_for_a_message_that_succeeds() {
    let (logs, _collecting) = Logs::warnings();
    let setup = Setup::new();
    setup.publish(["good"]);
    let handler = async |tx: &mut Tx, message: &Message| {
        assert!(Span::current().is_none());
        handle(tx, message).await
    };
    assert_eq!(setup.consumer().run(handler).await.unwrap().processed, 1);
    assert_eq!(logs.take_text(), "");
}
