//! What a consumer notices by default if two messages from the broker have one id.

use std::collections::HashMap;
use std::time::Duration;

use inbox_consumer::{Consumer, IdSource, MemoryBroker};
use inbox_core::{BoxError, ErrorKind, Headers, Inbox, MessageId, NewMessage, PendingState, Transactions};
use inbox_test_support::{Fields, Random, events};
use tokio::time::sleep;
use tracing::Level;

use crate::store::{Commit, Setup, Store, handle};

const NIL: &str = "00000000-0000-0000-0000-000000000000";

fn publish(setup: &Setup, id: &str, payloads: &[&str]) {
    for payload in payloads {
        setup.broker.publish("orders", id, *payload);
    }
}

/// Runs a consumer, and returns its warnings of skipped messages.
async fn skipped(consumer: Consumer<MemoryBroker, Store>) -> Vec<Fields> {
    let run = async {
        consumer.run(handle).await.unwrap();
    };
    events(Level::WARN, "code=duplicate_*", run).await
}

#[tokio::test(start_paused = true)]
async fn other_payload_is_skipped_and_named_also_without_pending_messages() {
    for store in [Store::new(), Store::without_pending()] {
        let setup = Setup::with(store);
        publish(&setup, "order-17", &["placed", "placed", "paid"]);
        let warnings = skipped(setup.consumer()).await;
        assert_eq!(warnings.len(), 1);
        let named = ["id", "subject", "origin"].map(|field| warnings[0][field].as_str());
        assert_eq!(named, ["order-17", "orders", "message 2"]);
        assert_eq!(setup.store().effects(), ["placed"]);
        assert_eq!(setup.pending().await.dead, 0);
    }
}

/// The comparison changes no effect, count or reply, and names exactly the messages whose payload has had no effect.
#[tokio::test(start_paused = true)]
async fn comparison_only_observes() {
    for seed in 0..40 {
        let mut outcomes = Vec::new();
        for ignores_payloads in [false, true] {
            let random = Random::new(seed);
            let setup = Setup::new();
            let mut sent = Vec::new();
            for _ in 0..30 {
                let id = random.below(10).to_string();
                let payload = format!("{id}/{}", random.below(2));
                publish(&setup, &id, &[&payload]);
                sent.push(payload);
                // No conflicts, because the jitter of their pauses would differ between the two runs.
                let commit = match random.below(3) {
                    0 => Commit::IsUnknown,
                    1 => Commit::Fails(ErrorKind::Unavailable),
                    _ => Commit::Succeeds,
                };
                setup.store().next_commits([commit, Commit::Succeeds]);
            }
            let mut consumer = setup.consumer().batch(1 << random.below(5));
            if ignores_payloads {
                consumer = consumer.ignore_payloads();
            }
            let counts = consumer.counts();
            let warnings = skipped(consumer).await;

            let effects = setup.store().effects();
            sent.retain(|payload| !ignores_payloads && !effects.contains(payload));
            assert_eq!(warnings.len(), sent.len(), "seed {seed}");
            let last_replies: HashMap<_, _> = setup.broker.events().into_iter().collect();
            outcomes.push((effects, counts.get(), setup.inbox.counts(), last_replies));
        }
        assert_eq!(outcomes[0], outcomes[1], "seed {seed}");
    }
}

#[tokio::test(start_paused = true)]
async fn other_payload_does_not_hide_an_unfinished_record() {
    let setup = Setup::new();
    publish(&setup, "order-17", &["sent at 9:00"]);
    assert!(skipped(setup.consumer()).await.is_empty());
    let id = MessageId::new("order-17").unwrap();
    setup.store().unfinished.lock().unwrap().push(id);

    publish(&setup, "order-17", &["sent at 9:01"]);
    assert!(skipped(setup.consumer()).await.is_empty());
    let dead = setup.find("order-17").await.unwrap();
    assert_eq!(dead.state, PendingState::Dead);
    assert!(dead.may_have_effects());
}

#[tokio::test(start_paused = true)]
async fn warnings_are_limited_per_minute() {
    let setup = Setup::new();
    publish(&setup, "order-17", &["placed"]);
    publish(&setup, "order-17", &["paid"; 200]);
    let producer = setup.clone();
    let consumer = setup.consumer().until(async move {
        sleep(Duration::from_secs(61)).await;
        publish(&producer, "order-17", &["shipped"]);
        producer.done().await;
    });
    let warnings = skipped(consumer).await;
    assert_eq!(warnings.len(), 61);
    assert_eq!(warnings[60]["origin"], "message 201");
}

#[tokio::test(start_paused = true)]
async fn repaired_and_enqueued_messages_raise_no_alarm() {
    let setup = Setup::new();
    publish(&setup, "repaired", &["bad"]);
    assert!(skipped(setup.consumer().attempts(1)).await.is_empty());
    let operator = Inbox::new(setup.store().memory.clone(), "billing").unwrap();
    let dead = setup.find("repaired").await.unwrap();
    assert!(operator.repair(&dead, b"good".into()).await.unwrap());
    let mut tx = setup.store().begin().await.unwrap();
    let job = NewMessage::new("enqueued", "job").unwrap();
    setup.inbox.enqueue(&mut tx, job).await.unwrap();
    setup.store().commit(tx).await.unwrap();

    // While they are pending, and when they are processed.
    for _ in 0..2 {
        publish(&setup, "repaired", &["bad"]);
        publish(&setup, "enqueued", &["job"]);
        assert!(skipped(setup.consumer()).await.is_empty());
        assert_eq!(setup.store().effects().len(), 2);
    }
}

fn with_ids(ids: IdSource) -> Setup {
    let mut setup = Setup::new();
    setup.broker = setup.broker.ids(ids);
    setup
}

#[tokio::test(start_paused = true)]
async fn fallback_ids_and_a_switch_to_ordered_ids_name_only_the_other_payload() {
    let header = || IdSource::header("Message-Id");
    for ids in [
        IdSource::header("absent").or(header()),
        header().ordered().switching_at(0).into(),
    ] {
        let broker = MemoryBroker::new().ids(ids);
        for payload in ["placed", "placed", "paid"] {
            broker.publish("orders", "order-17", payload);
        }
        // Ordered ids need a store with checkpoints.
        let inbox = Inbox::new(Store::new().memory, "billing").unwrap();
        let consumer = Consumer::new(broker.clone(), inbox).until(async move { broker.drained().await });
        let run = async { assert_eq!(consumer.run(handle).await.unwrap().duplicates, 2) };
        let warnings = events(Level::WARN, "code=duplicate_*", run).await;
        assert_eq!(warnings.len(), 1);
        assert_eq!(warnings[0]["origin"], "message 2");
    }
}

#[tokio::test(start_paused = true)]
async fn placeholder_keeps_its_id_and_makes_a_dead_letter_of_another_payload() {
    let without_text = IdSource::from_fn(|message| MessageId::new(message.headers.get("ce_id").unwrap()));
    let mut cases = vec![(NIL, IdSource::cloud_events(), MessageId::from_parts(["/shop", NIL]))];
    for text in ["null", "undefined", "None"] {
        cases.push((text, IdSource::header("ce_id"), MessageId::new(text)));
        cases.push((text, without_text.clone(), MessageId::new(text)));
        cases.push((text, IdSource::cloud_events(), MessageId::from_parts(["/shop", text])));
    }
    for (text, ids, released_id) in cases {
        let setup = with_ids(ids);
        let run = async || {
            for payload in ["first", "second", "first", "second"] {
                let headers = Headers::from_iter([("ce_source", "/shop"), ("ce_id", text)]);
                setup.broker.publish_with_headers("orders", headers, payload);
            }
            assert!(skipped(setup.consumer().batch(4)).await.is_empty(), "{text}");
        };
        run().await;
        assert_eq!(setup.store().effects(), ["first"], "{text}");
        let operator = Inbox::new(setup.store().memory.clone(), "billing").unwrap();
        assert!(operator.find(released_id.unwrap()).await.unwrap().is_some());

        let dead = operator.list_pending(PendingState::Dead, None, 9).await.unwrap();
        assert_eq!(dead.len(), 1, "{text}");
        assert!(operator.retry_checked(dead[0].message.id).await.unwrap());
        run().await;
        assert_eq!(setup.store().effects(), ["first", "second"], "{text}");
    }
}

#[tokio::test(start_paused = true)]
async fn copy_of_a_second_message_is_skipped_when_the_first_record_is_gone() {
    for (id, compares) in [("null", false), ("order-17", true)] {
        let setup = Setup::new();
        let operator = Inbox::new(setup.store().memory.clone(), "billing").unwrap();
        let run = async |payloads: &[&str]| {
            publish(&setup, id, payloads);
            let consumer = setup.consumer().batch(4);
            let consumer = if compares {
                consumer.compare_payloads()
            } else {
                consumer
            };
            assert!(skipped(consumer).await.is_empty());
            setup.store().effects()
        };
        assert_eq!(run(&["first", "second"]).await, ["first"]);
        assert!(operator.forget(MessageId::new(id).unwrap()).await.unwrap());
        assert_eq!(run(&["second"]).await, ["first"]);

        let dead = operator.list_pending(PendingState::Dead, None, 9).await.unwrap();
        assert!(operator.retry_checked(dead[0].message.id).await.unwrap());
        assert_eq!(run(&[]).await, ["first", "second"]);
        assert_eq!(run(&["second", "third", "third"]).await, ["first", "second", "third"]);
    }
}

#[tokio::test(start_paused = true)]
async fn placeholder_that_cannot_become_a_dead_letter_is_named() {
    type Choice = fn(Consumer<MemoryBroker, Store>) -> Consumer<MemoryBroker, Store>;
    let id = MessageId::new("null").unwrap();
    let first = id.with_payload("first");
    let cases: [(_, _, Choice, _); 4] = [
        (Store::new(), id.into(), |same| same, "code=duplicate_placeholder_id"),
        (
            Store::new(),
            id.into(),
            Consumer::compare_payloads,
            "code=duplicate_placeholder_id",
        ),
        (
            Store::new(),
            first,
            Consumer::ignore_payloads,
            "code=duplicate_placeholder_id",
        ),
        (
            Store::without_pending(),
            first,
            |same| same,
            "code=duplicate_payload_differs",
        ),
    ];
    for (store, record, choose, expected) in cases {
        let setup = Setup::with(store);
        let outcome = setup.inbox.process(record, async |_| Ok::<_, BoxError>(())).await;
        assert!(outcome.unwrap().may_acknowledge());
        publish(&setup, "null", &["second"]);
        let warnings = skipped(choose(setup.consumer())).await;
        assert_eq!(warnings.len(), 1);
        assert!(inbox_test_support::has_code(&warnings[0], expected), "{warnings:?}");
        assert!(setup.store().effects().is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn zero_and_a_nil_part_are_no_placeholders() {
    let nil_part = IdSource::from_fn(|_| MessageId::from_parts(["tenant", NIL]));
    for setup in [Setup::new(), with_ids(nil_part)] {
        publish(&setup, "0", &["first", "second"]);
        assert_eq!(skipped(setup.consumer()).await.len(), 1);
        assert_eq!(setup.pending().await.dead, 0);
    }
}
