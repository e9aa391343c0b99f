//! Settings with which JetStream drops or changes messages.

use std::time::Duration;

use futures_util::future::join_all;
use inbox_consumer::{Broker, Consumer, FetchLimit};
use inbox_core::{ErrorKind, NewMessage};
use inbox_nats::JetStream;
use inbox_nats::async_nats::jetstream::consumer::pull::Config;
use inbox_test_support::Logs;
use serde_json::{Value, json};

use crate::checkpoints::{durable as existing_durable, without_context};
use crate::limits::next;
use crate::publisher::publish;
use crate::restarts::{Ending, Restarts};
use crate::{LOG_LEVELS, Server, WAIT, inbox, write};

/// Creates a stream whose subject is its name. Returns the settings that the server has accepted.
pub(crate) async fn create_stream(server: &Server, name: &str, mut settings: Value) -> Value {
    settings["name"] = name.into();
    let subject = format!("STREAM.CREATE.{name}");
    let answer: Value = server.context.request(subject, &settings).await.unwrap();
    assert!(answer["error"].is_null(), "{answer}");
    answer["config"].clone()
}

#[tokio::test]
async fn publisher_and_consumer_name_each_setting_of_a_stream_that_drops_messages() {
    let server = Server::start().await;
    let (logs, _collecting) = Logs::collect(LOG_LEVELS);
    let mut rows = vec![
        (json!({"max_msgs": 10}), Some("code=jetstream_max_msgs")),
        (json!({"max_bytes": 100_000}), Some("code=jetstream_max_bytes")),
        (
            json!({"max_msgs_per_subject": 9, "discard": "new"}),
            Some("code=jetstream_max_msgs_per_subject"),
        ),
        (json!({"allow_rollup_hdrs": true}), Some("code=jetstream_rollups")),
        (json!({"storage": "memory"}), Some("code=jetstream_memory_storage")),
        (json!({"max_msgs": 10, "max_bytes": 100_000, "discard": "new"}), None),
        (
            json!({"max_age": 3_600_000_000_000_u64, "retention": "workqueue"}),
            None,
        ),
    ];
    if server.supports("per-message TTLs") {
        rows.push((json!({"allow_msg_ttl": true}), Some("code=jetstream_msg_ttl")));
    }
    join_all(rows.into_iter().enumerate().map(async |(row, (settings, setting))| {
        let name = format!("stream{row}");
        create_stream(&server, &name, settings).await;
        let warnings = || logs.count_lines(&["WARN", &name, setting.unwrap_or_default()]);
        let events = ["1", "2"].map(|id| NewMessage::new(id, "").unwrap().subject(&name));
        assert_eq!(publish(&server, &events).await, [None; 2]);
        if setting.is_none() {
            WAIT.until("the note", || logs.count_lines(&[&name, "checked the stream"]) == 1)
                .await;
            return assert_eq!(warnings(), 0);
        }
        WAIT.until("the publisher's warning", || warnings() == 1).await;
        let consumer = server.context.create_consumer_on_stream(durable(), &name).await;
        next(&JetStream::new(consumer.unwrap()).unwrap(), FetchLimit::new(1, 1_000)).await;
        WAIT.until("the consumer's warning", || warnings() == 2).await;
    }))
    .await;
}

fn durable() -> Config {
    Config {
        durable_name: Some("billing".into()),
        ..Config::default()
    }
}

#[tokio::test]
async fn publisher_warns_of_interest_retention() {
    let server = Server::start().await;
    let (logs, _collecting) = Logs::collect(LOG_LEVELS);
    create_stream(&server, "news", json!({"retention": "interest"})).await;
    let event = NewMessage::new("1", "").unwrap().subject("news");
    assert_eq!(publish(&server, &[event]).await, [None]);
    WAIT.until("the warning", || {
        logs.count_lines(&["WARN", "code=jetstream_interest_no_consumers"]) == 1
    })
    .await;
}

#[tokio::test]
async fn consumer_names_its_own_settings_that_drop_messages() {
    let server = Server::start().await;
    let (logs, _collecting) = Logs::collect(LOG_LEVELS);
    let broker = JetStream::new(server.consumer(Config::default()).await).unwrap();
    assert_eq!(
        broker.source().unwrap(),
        r#"JetStream consumer "billing" of stream ORDERS"#
    );
    assert_eq!(logs.count_lines(&["WARN"]), 0);
    let ephemeral = Config {
        max_deliver: 5,
        ..Config::default()
    };
    let consumer = server.context.create_consumer_on_stream(ephemeral, "ORDERS").await;
    JetStream::new(consumer.unwrap()).unwrap();
    for setting in ["code=jetstream_max_deliver", "code=jetstream_inactive_threshold"] {
        assert_eq!(logs.count_lines(&["WARN", setting]), 1, "{setting}");
    }
}

#[tokio::test]
async fn consumer_that_is_changed_to_headers_only_delivers_nothing() {
    let server = Server::start().await;
    let broker = JetStream::new(server.consumer(Config::default()).await).unwrap();
    let changed = Config {
        headers_only: true,
        ack_wait: Duration::from_secs(30),
        ..durable()
    };
    server
        .context
        .create_consumer_on_stream(changed, "ORDERS")
        .await
        .unwrap();
    server.publish_orders(0..1).await;
    let error = loop {
        match broker.fetch(1).await {
            Ok(fetched) => assert!(fetched.is_empty()),
            Err(error) => break error,
        }
    };
    assert_eq!(error.kind(), ErrorKind::Broker, "{error}");
}

#[tokio::test]
async fn priority_groups_are_a_configuration_error() {
    let server = Server::with_durable(json!({})).await;
    if !server.supports("priority groups") {
        return;
    }
    for policy in ["overflow", "pinned_client", "prioritized"] {
        server.create_again(json!({})).await;
        let broker = without_context(&server.context).await;
        let groups = json!({"priority_groups": ["main"], "priority_policy": policy});
        server.configure(groups).await;
        let at_startup = JetStream::new(existing_durable(&server.context).await).unwrap_err();
        let after_a_change = Box::pin(Consumer::new(broker, inbox()).run(write)).await.unwrap_err();
        for (error, kind) in [
            (at_startup, ErrorKind::InvalidInput),
            (after_a_change, ErrorKind::Broker),
        ] {
            assert_eq!(error.kind(), kind, "{error}");
            assert!(error.to_string().contains("`priority_groups`"), "{error}");
        }
    }
}

#[tokio::test]
async fn max_deliver_that_leaves_no_time_to_store_a_message_is_rejected() {
    let server = Server::start().await;
    for max_deliver in 1..5 {
        let config = Config {
            max_deliver,
            ..Config::default()
        };
        let consumer = server.context.create_consumer_on_stream(config, "ORDERS").await;
        let error = JetStream::new(consumer.unwrap()).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidInput);
        assert!(error.to_string().contains("`max_deliver`"), "{error}");
    }
}

#[tokio::test]
async fn crashes_lose_nothing_with_the_lowest_accepted_max_deliver() {
    let server = Server::with_durable(json!({"max_deliver": 5, "ack_wait": 300_000_000})).await;
    server.publish_orders(0..4).await;
    let restarts = Restarts {
        messages: 4,
        count: 25,
        ending: Ending::Crash,
        is_ordered: false,
    };
    restarts
        .assert_nothing_is_lost(async |ids| server.broker().await.ids(ids))
        .await;
}
