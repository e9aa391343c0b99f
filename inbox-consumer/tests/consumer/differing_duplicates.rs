//! What a consumer does by default if two messages from the broker have one id.

use std::collections::BTreeSet;
use std::time::Duration;

use inbox_consumer::{Broker, Consumer, IdSource, MemoryBroker, Outbox};
use inbox_core::{
    BoxError, ErrorKind, Headers, Inbox, Message, MessageId, NewMessage, PendingChange, PendingFilter, PendingState,
    Transactions,
};
use inbox_test_support::{Fields, Random, events};
use tokio::time::{sleep, timeout};
use tracing::Level;

use crate::store::{Commit, Setup, Store, Tx, handle};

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

/// Returns the payloads of the dead letters, sorted.
async fn dead_payloads(setup: &Setup) -> Vec<String> {
    let mut payloads = Vec::new();
    for listed in setup.inbox.list_pending(PendingState::Dead, None, 999).await.unwrap() {
        let dead = setup.inbox.find_pending(listed.message.id).await.unwrap().unwrap();
        payloads.push(String::from_utf8(dead.message.payload).unwrap());
    }
    payloads.sort();
    payloads
}

#[tokio::test(start_paused = true)]
async fn other_payload_becomes_a_dead_letter() {
    for store in [Store::new(), Store::with_checkpoints()] {
        let setup = Setup::with(store);
        publish(&setup, "order-17", &["placed", "placed", "paid", "paid"]);
        setup.consumer().run(handle).await.unwrap();
        assert_eq!(setup.store().effects(), ["placed"]);
        assert_eq!(dead_payloads(&setup).await, ["paid"]);
    }
}

#[tokio::test(start_paused = true)]
async fn store_without_pending_messages_leaves_the_other_payload_with_the_broker() {
    let setup = Setup::with(Store::without_pending());
    publish(&setup, "order-17", &["placed", "placed", "paid"]);
    setup.publish(["order-18"]);
    let run = async {
        let consumer = setup.consumer().until(sleep(Duration::from_secs(600)));
        consumer.run(handle).await.unwrap();
    };
    let failures = events(Level::WARN, "code=message_failed", run).await;
    assert_eq!(setup.store().effects(), ["placed", "order-18"]);
    assert_eq!(setup.broker.unacknowledged(), 1);
    assert!(
        failures[0]["error"].contains("cannot keep dead letters"),
        "{failures:?}"
    );

    setup.consumer().ignore_payloads().run(handle).await.unwrap();
    assert_eq!((setup.store().effects().len(), setup.broker.unacknowledged()), (2, 0));
}

/// The comparison changes no effect, and keeps exactly the messages whose payload has had no effect.
#[tokio::test(start_paused = true)]
async fn comparison_keeps_what_ignoring_payloads_drops() {
    for seed in 0..40 {
        for ignores_payloads in [false, true] {
            let random = Random::new(seed);
            let setup = Setup::with(Store::with_checkpoints());
            let mut sent = BTreeSet::new();
            for _ in 0..30 {
                let id = random.below(10).to_string();
                let payload = format!("{id}/{}", random.below(2));
                publish(&setup, &id, &[&payload]);
                sent.insert(payload);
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
            consumer.run(handle).await.unwrap();

            let mut effects = setup.store().effects();
            effects.sort();
            let ids: BTreeSet<_> = sent.iter().map(|payload| &payload[..1]).collect();
            assert!(effects.iter().map(|payload| &payload[..1]).eq(ids), "seed {seed}");
            sent.retain(|payload| !ignores_payloads && !effects.contains(payload));
            assert_eq!(dead_payloads(&setup).await, Vec::from_iter(sent), "seed {seed}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn other_payload_does_not_hide_an_unfinished_record() {
    let setup = Setup::new();
    publish(&setup, "order-17", &["sent at 9:00"]);
    assert!(skipped(setup.consumer()).await.is_empty());
    let id = MessageId::new("order-17").unwrap();
    setup.store().unfinished.lock().unwrap().push(id);

    publish(&setup, "order-17", &["sent at 9:01", "sent at 9:00"]);
    assert!(skipped(setup.consumer()).await.is_empty());
    assert_eq!(dead_payloads(&setup).await, ["sent at 9:00", "sent at 9:01"]);
    let dead = setup.inbox.list_pending(None, None, 9).await.unwrap();
    assert!(dead.iter().all(inbox_core::PendingMessage::may_have_effects));
}

#[tokio::test(start_paused = true)]
async fn changes_that_are_resent_with_new_timestamps_block_no_key_and_need_a_confirmed_retry() {
    for batch in [1, 10] {
        let setup = Setup::with(Store::with_checkpoints());
        let run = async |changes: std::ops::Range<u32>, time: &str| {
            for change in changes {
                let (id, key) = (format!("lsn-{change}"), format!("row-{}", change % 3));
                let headers = Headers::from_iter([("Message-Id", id), (Message::KEY_HEADER, key)]);
                setup
                    .broker
                    .publish_with_headers("rows", headers, format!("{change:02} at {time}"));
            }
            let consumer = setup.consumer().batch(batch).in_order_of_keys();
            timeout(Duration::from_secs(600), consumer.run(handle))
                .await
                .unwrap()
                .unwrap();
        };
        run(0..20, "9:00").await;
        run(0..40, "9:05").await;

        let mut changes: Vec<u32> = setup
            .store()
            .effects()
            .iter()
            .map(|effect| effect[..2].parse().unwrap())
            .collect();
        changes.sort_by_key(|change| change % 3);
        let in_order = (0..3).flat_map(|row| (row..40).step_by(3));
        assert_eq!(changes, in_order.collect::<Vec<_>>());

        let operator = setup.operator();
        let all = operator.select(&PendingFilter::new()).await.unwrap();
        assert_eq!((all.len(), all.count_blocking()), (20, 0));
        assert!(
            operator
                .apply(PendingChange::Retry, &all, |_| ())
                .await
                .unwrap()
                .is_empty()
        );
    }
}

/// Processes orders, and relays an invoice for each, with `time` as its payload, to the receiver's broker.
async fn send_invoices(sender: &Setup, receiver: &Setup, orders: &[&str], time: &str) {
    let outbox = Outbox::new(&sender.inbox).unwrap();
    sender.publish(orders);
    let send = async |tx: &mut Tx, order: &Message| {
        let invoice = outbox.follow_up_as(order, "invoice", time).subject("invoices");
        outbox
            .send(tx, invoice.header("Order", &*order.original_id))
            .await
            .map(drop)
    };
    sender.consumer().run(send).await.unwrap();
    let watched = outbox.clone();
    let relay = outbox.relay(receiver.broker.clone());
    let relay = relay.until(async move { assert_eq!(watched.drained().await.unwrap().dead, 0) });
    assert_eq!(relay.run().await.unwrap().processed, orders.len() as u64);
}

#[tokio::test(start_paused = true)]
async fn follow_ups_that_differ_after_the_senders_restore_are_skipped() {
    let [sender, receiver] = [(); 2].map(|()| Setup::with(Store::with_checkpoints()));
    let backup = sender.store().memory.backup();
    send_invoices(&sender, &receiver, &["1", "2"], "9:00").await;
    sender.store().memory.restore(&backup);
    send_invoices(&sender, &receiver, &["1", "2", "3"], "9:05").await;

    let counts = receiver.consumer().run(handle).await.unwrap();
    assert_eq!((counts.duplicates, counts.dead), (2, 0));
    assert_eq!(receiver.store().effects(), ["9:00", "9:00", "9:05"]);
}

#[tokio::test(start_paused = true)]
async fn headers_that_were_copied_from_a_follow_up_hide_no_other_message() {
    let [sender, streams, receiver] = [(); 3].map(|()| Setup::with(Store::with_checkpoints()));
    send_invoices(&sender, &streams, &["1"], "9:00").await;
    let input = streams.broker.fetch(1).await.unwrap().remove(0).message;
    for output in ["9:00", "line 1", "line 2"] {
        receiver
            .broker
            .publish_with_headers("lines", input.headers.clone(), output);
    }
    receiver.consumer().run(handle).await.unwrap();
    assert_eq!(dead_payloads(&receiver).await, ["line 1", "line 2"]);
}

#[tokio::test(start_paused = true)]
async fn follow_ups_are_compared_if_the_receiver_reads_another_id() {
    let receiver = with_ids(IdSource::header("Order"));
    for (group, payload) in [("billing", "invoice"), ("shipping", "label")] {
        let mut sender = Setup::new();
        sender.inbox = sender.inbox.for_group(group).unwrap();
        send_invoices(&sender, &receiver, &["1"], payload).await;
    }
    receiver.consumer().run(handle).await.unwrap();
    assert_eq!(dead_payloads(&receiver).await, ["label"]);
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
        assert_eq!((setup.store().effects().len(), setup.pending().await.dead), (2, 0));
    }
}

fn with_ids(ids: IdSource) -> Setup {
    let mut setup = Setup::new();
    setup.broker = setup.broker.ids(ids);
    setup
}

#[tokio::test(start_paused = true)]
async fn fallback_ids_and_a_switch_to_ordered_ids_keep_only_the_other_payload() {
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
        let consumer = Consumer::new(broker.clone(), inbox.clone()).until(async move { broker.drained().await });
        assert_eq!(consumer.run(handle).await.unwrap().duplicates, 1);
        let dead = inbox.list_pending(None, None, 9).await.unwrap();
        assert!(dead.iter().map(|dead| &dead.message.origin).eq(["message 2"]));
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
        setup.retry_confirmed(dead[0].message.id).await;
        run().await;
        assert_eq!(setup.store().effects(), ["first", "second"], "{text}");
    }
}

#[tokio::test(start_paused = true)]
async fn store_that_cannot_redate_skips_a_copy_of_the_second_message_when_the_first_record_is_gone() {
    let mut with_old_contract = Store::with_checkpoints();
    with_old_contract.can_redate = false;
    for (id, store) in [
        ("null", Store::new()),
        ("order-17", Store::new()),
        ("order-17", with_old_contract),
    ] {
        let setup = Setup::with(store);
        let operator = Inbox::new(setup.store().memory.clone(), "billing").unwrap();
        let run = async |payloads: &[&str]| {
            publish(&setup, id, payloads);
            setup.done().await;
            setup.store().effects()
        };
        let history = async {
            assert_eq!(run(&["first"]).await, ["first"]);
            setup.store().memory.advance_clock(Duration::from_secs(1));
            assert_eq!(run(&["second"]).await, ["first"]);
            assert!(operator.forget(MessageId::new(id).unwrap()).await.unwrap());
            assert_eq!(run(&["second"]).await, ["first"]);

            let dead = operator.list_pending(PendingState::Dead, None, 9).await.unwrap();
            setup.retry_confirmed(dead[0].message.id).await;
            assert_eq!(run(&[]).await, ["first", "second"]);
            assert_eq!(run(&["second", "third", "third"]).await, ["first", "second", "third"]);
        };
        let consumer = Consumer::new(setup.broker.clone(), setup.inbox.clone()).batch(4);
        tokio::select! {
            ended = consumer.run(handle) => panic!("{ended:?}"),
            () = history => {}
        }
    }
}

#[tokio::test(start_paused = true)]
async fn placeholder_that_cannot_become_a_dead_letter_is_named() {
    type Choice = fn(Consumer<MemoryBroker, Store>) -> Consumer<MemoryBroker, Store>;
    let id = MessageId::new("null").unwrap();
    let first = id.with_payload("first");
    let cases: [(_, Choice); 2] = [(id.into(), |same| same), (first, Consumer::ignore_payloads)];
    for (record, choose) in cases {
        let setup = Setup::new();
        let outcome = setup.inbox.process(record, async |_| Ok::<_, BoxError>(())).await;
        assert!(outcome.unwrap().may_acknowledge());
        publish(&setup, "null", &["second"; 200]);
        let warnings = skipped(choose(setup.consumer())).await;
        // The warnings are limited per minute.
        assert_eq!(warnings.len(), 60);
        assert!(
            inbox_test_support::has_code(&warnings[0], "code=duplicate_placeholder_id"),
            "{warnings:?}"
        );
        assert!(setup.store().effects().is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn zero_and_a_nil_part_are_no_placeholders() {
    let nil_part = IdSource::from_fn(|_| MessageId::from_parts(["tenant", NIL]));
    for setup in [Setup::new(), with_ids(nil_part)] {
        publish(&setup, "0", &["first", "second"]);
        assert!(skipped(setup.consumer().ignore_payloads()).await.is_empty());
        assert_eq!(setup.store().effects(), ["first"]);
    }
}
