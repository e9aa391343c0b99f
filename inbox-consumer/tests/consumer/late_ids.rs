//! Retries of dead letters without an id, after a deployment that finds their ids.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use inbox_consumer::{Broker, Consumer, IdSource, MemoryBroker, Route, Routes};
use inbox_core::{
    BoxError, Error, Headers, Inbox, InboxStore, Message, MessageId, PendingMessage, PendingState, Transactions,
};
use inbox_test_support::{OneMessage, warnings};
use tokio::time::sleep;

use crate::store::{Setup, Store, Tx, handle};

fn fallback() -> IdSource {
    IdSource::header("Message-Id").or(IdSource::header("Event-Id"))
}

fn publish(setup: &Setup, id: &str, payload: &str) {
    setup
        .broker
        .publish_with_headers("orders", Headers::from_iter([("Event-Id", id)]), payload);
}

fn deploy(setup: &mut Setup, source: IdSource) {
    setup.broker = setup.broker.clone().ids(source);
}

/// Makes a dead letter of each id and payload, and then deploys the source.
async fn dead_letters_before(source: IdSource, messages: &[(&str, &str)]) -> Setup {
    let mut setup = Setup::new();
    deploy(&mut setup, IdSource::header("Message-Id"));
    for (id, payload) in messages {
        publish(&setup, id, payload);
    }
    setup.consumer().run(handle).await.unwrap();
    deploy(&mut setup, source);
    setup
}

async fn dead_letters(setup: &Setup) -> Vec<PendingMessage> {
    setup.inbox.list_pending(PendingState::Dead, None, 99).await.unwrap()
}

async fn store_dead_letter(setup: &Setup, message: Message, error: &str) {
    let (store, group) = (&setup.store().memory, setup.inbox.group());
    let mut tx = store.begin().await.unwrap();
    let claim = store.try_claim(&mut tx, group, message.id.into()).await.unwrap();
    assert!(claim.is_new());
    let mut dead = PendingMessage::new(group.clone(), message, PendingState::Dead);
    dead.error = error.into();
    assert!(store.park(&mut tx, &dead, Duration::ZERO).await.unwrap());
    store.commit(tx).await.unwrap();
}

async fn two_dead_letters_with(error: &str) -> Setup {
    let setup = Setup::new();
    for origin in ["message 0", "message 1"] {
        let mut message = IdSource::unidentified("17");
        message.headers = Headers::from_iter([("Event-Id", "order-17")]);
        message.origin = origin.into();
        let delivery = IdSource::header("Message-Id").identify(message, ());
        store_dead_letter(&setup, delivery.message, error).await;
    }
    setup
}

async fn warnings_of(consumer: Consumer<MemoryBroker, Store>, words: &str) -> Vec<String> {
    let run = async {
        consumer.run(handle).await.unwrap();
    };
    warnings(words, Box::pin(run)).await
}

async fn retry_all(setup: &Setup) {
    let operator = Inbox::new(setup.store().memory.clone(), "billing").unwrap();
    for dead in dead_letters(setup).await {
        assert!(operator.retry_checked(dead.message.id).await.unwrap());
    }
}

async fn reject(tx: &mut Tx, message: &Message) -> Result<(), BoxError> {
    handle(tx, message).await?;
    Err(Error::poison("test failure").into())
}

async fn slow(tx: &mut Tx, _: String, (): &(), message: &Message) -> Result<(), BoxError> {
    sleep(Duration::from_secs(2)).await;
    handle(tx, message).await
}

/// Runs a consumer whose steps overlap.
async fn count_steps(setup: &Setup) -> usize {
    let steps = AtomicUsize::new(0);
    let step = async |_: &Message| {
        sleep(Duration::from_secs(1)).await;
        Ok::<_, BoxError>(steps.fetch_add(1, Ordering::Relaxed))
    };
    let finish = async |tx: &mut Tx, message: &Message, _: &usize| handle(tx, message).await;
    setup.consumer().concurrency(2).prepare(step).run(finish).await.unwrap();
    steps.load(Ordering::Relaxed)
}

async fn assert_that_a_fallback_finds_the_copy(mut setup: Setup) {
    deploy(&mut setup, fallback());
    retry_all(&setup).await;
    setup.consumer().run(handle).await.unwrap();
    assert_eq!(setup.store().effects(), ["17"]);
    assert!(dead_letters(&setup).await[0].error.contains("may be a copy"));
}

#[tokio::test(start_paused = true)]
async fn error_of_a_missing_id_advises_a_fallback() {
    let setup = dead_letters_before(fallback(), &[("order-17", "17")]).await;
    assert!(dead_letters(&setup).await[0].error.contains("as a fallback"));
}

#[tokio::test(start_paused = true)]
async fn copy_stays_a_dead_letter_until_a_further_retry() {
    let fails_once = async |tx: &mut Tx, message: &Message| {
        if message.attempt == 1 {
            return Err(BoxError::from("test failure"));
        }
        handle(tx, message).await
    };
    for (source, batch) in [(fallback(), 1), (fallback(), 10), (IdSource::header("Event-Id"), 10)] {
        let setup = dead_letters_before(source, &[("order-17", "17"); 2]).await;
        retry_all(&setup).await;
        setup.consumer().batch(batch).run(fails_once).await.unwrap();
        publish(&setup, "order-17", "17");
        setup.consumer().batch(batch).run(fails_once).await.unwrap();
        assert_eq!(setup.store().effects(), ["17"]);
        let error = dead_letters(&setup).await.remove(0).error;
        assert!(error.contains("may be a copy") && error.contains("order-17"), "{error}");

        retry_all(&setup).await;
        setup.consumer().batch(batch).run(fails_once).await.unwrap();
        assert_eq!(setup.store().effects(), ["17", "17"]);
    }
}

#[tokio::test(start_paused = true)]
async fn copy_may_have_another_payload() {
    let setup = dead_letters_before(fallback(), &[("order-17", "sent on Monday")]).await;
    publish(&setup, "order-17", "sent on Tuesday");
    for effects in [1, 1, 2] {
        setup.consumer().run(handle).await.unwrap();
        assert_eq!(setup.store().effects().len(), effects);
        retry_all(&setup).await;
    }
}

#[tokio::test(start_paused = true)]
async fn placeholder_of_a_retry_does_not_swallow_later_messages() {
    let setup = dead_letters_before(fallback(), &[("null", "17")]).await;
    retry_all(&setup).await;
    setup.consumer().run(handle).await.unwrap();
    publish(&setup, "null", "18");
    setup.consumer().run(handle).await.unwrap();
    assert_eq!(dead_letters(&setup).await[0].message.origin, "message 1");
}

#[tokio::test(start_paused = true)]
async fn copy_of_a_processed_message_does_not_run_its_step() {
    let setup = dead_letters_before(fallback(), &[("order-17", "17")]).await;
    publish(&setup, "order-17", "17");
    let steps = AtomicUsize::new(0);
    let step = async |_: &Message| Ok::<_, BoxError>(steps.fetch_add(1, Ordering::Relaxed));
    let finish = async |tx: &mut Tx, message: &Message, _: &usize| handle(tx, message).await;
    for expected in [1, 1, 2] {
        setup.consumer().prepare(step).run(finish).await.unwrap();
        assert_eq!(steps.load(Ordering::Relaxed), expected);
        retry_all(&setup).await;
    }
}

#[tokio::test(start_paused = true)]
async fn copy_of_a_pending_message_does_not_run_its_step() {
    let setup = dead_letters_before(fallback(), &[("order-17", "old")]).await;
    publish(&setup, "order-17", "new");
    setup.consumer().run(reject).await.unwrap();
    let dead = dead_letters(&setup).await;
    let old = dead.iter().find(|one| one.message.origin == "message 0").unwrap();
    let operator = Inbox::new(setup.store().memory.clone(), "billing").unwrap();
    assert!(operator.retry_checked(old.message.id).await.unwrap());
    assert_eq!(count_steps(&setup).await, 0);
    let error = operator.find_pending(old.message.id).await.unwrap().unwrap().error;
    assert!(error.contains("may be a copy") && !error.contains("step"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn error_of_a_copy_says_that_its_step_has_run() {
    let setup = dead_letters_before(fallback(), &[("order-17", "17"); 2]).await;
    retry_all(&setup).await;
    assert_eq!(count_steps(&setup).await, 2);
    let error = dead_letters(&setup).await.remove(0).error;
    assert!(error.contains("step has already run"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn accepted_copy_records_its_late_id() {
    let setup = dead_letters_before(fallback(), &[("order-17", "17"); 2]).await;
    retry_all(&setup).await;
    setup.consumer().run(handle).await.unwrap();
    let operator = Inbox::new(setup.store().memory.clone(), "billing").unwrap();
    assert!(operator.forget(MessageId::new("order-17").unwrap()).await.unwrap());
    retry_all(&setup).await;
    setup.consumer().run(handle).await.unwrap();
    publish(&setup, "order-17", "17");
    setup.consumer().run(handle).await.unwrap();
    assert_eq!(setup.store().effects(), ["17", "17"]);
}

#[tokio::test(start_paused = true)]
async fn retry_is_no_copy_of_itself_after_a_switch_to_ordered_ids() {
    let ordered = IdSource::position().ordered().switching_at(10);
    let setup = dead_letters_before(ordered.into(), &[("17", "17")]).await;
    assert_eq!(setup.pending().await.dead, 1);
    retry_all(&setup).await;
    // Ordered ids need a store with checkpoints.
    let inbox = Inbox::new(setup.store().memory.clone(), "billing").unwrap();
    let consumer = Consumer::new(setup.broker.clone(), inbox).until(sleep(Duration::from_secs(5)));
    consumer.run(handle).await.unwrap();
    assert_eq!(setup.store().effects(), ["17"]);
}

#[tokio::test(start_paused = true)]
async fn copy_is_found_after_a_retry_has_failed_without_the_fallback() {
    let setup = dead_letters_before(IdSource::header("Message-Id"), &[("order-17", "17"); 2]).await;
    retry_all(&setup).await;
    setup.consumer().run(reject).await.unwrap();
    assert_that_a_fallback_finds_the_copy(setup).await;
}

#[tokio::test(start_paused = true)]
async fn copy_is_found_although_its_key_was_unreadable_too() {
    let mut setup = Setup::new();
    deploy(&mut setup, IdSource::header("Message-Id"));
    publish(&setup, "order-17", "17");
    publish(&setup, "order-17", "17");
    let no_key = |_: &Message| -> String { panic!("test failure") };
    setup.consumer().in_order_of(no_key).run(handle).await.unwrap();
    assert_that_a_fallback_finds_the_copy(setup).await;
}

#[tokio::test(start_paused = true)]
async fn copy_is_found_among_the_dead_letters_of_version_0_1_3() {
    for error in [
        "the message has no header Message-Id; configure the producer to set it to a unique id",
        "the message has no property message_id; configure the producer to set it to a unique id",
        "the message is not a CloudEvent: it has no header such as ce_id, and its payload is not JSON",
        "cannot derive the id of the message: no field `id`",
        "the message has several headers Message-Id with different values; configure the producer to set only one",
        "the message has no timestamp, so its position may repeat; read the id from a header",
    ] {
        assert_that_a_fallback_finds_the_copy(two_dead_letters_with(error).await).await;
    }
}

/// Version 0.1.8 passes this test too, so it can dequeue these rows during a rolling deployment.
#[tokio::test(start_paused = true)]
async fn duplicate_is_found_if_the_marker_precedes_a_wait_reason() {
    let error = r#"it was stored without an id. it waits for the rate limit of the route "orders""#;
    assert_that_a_fallback_finds_the_copy(two_dead_letters_with(error).await).await;
}

/// A handler can have returned this error, so the messages may have ids by position, and be from another stream.
#[tokio::test(start_paused = true)]
async fn former_error_of_a_blank_id_only_warns() {
    let error = "missing message id: the UUID is nil; change the producer to set an id, or create one from fields that identify the message";
    let mut setup = two_dead_letters_with(error).await;
    deploy(&mut setup, fallback());
    retry_all(&setup).await;
    assert_eq!(
        warnings_of(setup.consumer(), "code=retry_without_id_unchecked")
            .await
            .len(),
        2
    );
    assert_eq!(setup.store().effects(), ["17", "17"]);
}

#[tokio::test(start_paused = true)]
async fn warning_names_a_retry_only_if_it_has_no_late_id() {
    for (source, expected) in [(IdSource::header("Message-Id"), 1), (fallback(), 0)] {
        let setup = dead_letters_before(source, &[("order-17", "17")]).await;
        retry_all(&setup).await;
        assert_eq!(
            warnings_of(setup.consumer(), "code=retry_without_id_*").await.len(),
            expected
        );
        assert_eq!(setup.store().effects(), ["17"]);
    }
}

#[tokio::test(start_paused = true)]
async fn warning_names_a_late_id_whose_record_gets_no_fingerprint() {
    let setup = dead_letters_before(fallback(), &[("order-17", "17")]).await;
    retry_all(&setup).await;
    let warnings = warnings_of(setup.consumer().ignore_payloads(), "code=retry_without_id_assigned").await;
    assert!(
        matches!(&warnings[..], [one] if one.contains("order-17")),
        "{warnings:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn first_copies_run_in_the_order_of_their_key_behind_a_rate_limit() {
    let ids: Vec<String> = (10..20).map(|number| number.to_string()).collect();
    for batch in [1, 5] {
        let mut setup = Setup::new();
        deploy(&mut setup, IdSource::header("Message-Id"));
        for id in ids.iter().chain(&ids) {
            publish(&setup, id, id);
        }
        let key = |_: &Message| "customer".to_owned();
        setup.consumer().in_order_of(key).run(handle).await.unwrap();

        deploy(&mut setup, fallback());
        retry_all(&setup).await;
        let inbox = Inbox::new(setup.store().memory.clone(), "billing").unwrap();
        let consumer = Consumer::new(setup.broker.clone(), inbox).in_order_of(key).batch(batch);
        let limited = Route::subject("orders").rate_limit(1, Duration::from_secs(10));
        let routes = Routes::new(()).on(limited, slow);
        let until_all_have_run = consumer.until(sleep(Duration::from_secs(900)));
        until_all_have_run.run_parallel(routes).await.unwrap();
        assert_eq!(setup.store().effects(), ids);
    }
}

/// Most of these retries wait in the store, and must keep their missing-id marker there.
#[tokio::test(start_paused = true)]
async fn copies_are_found_behind_a_rate_limit_or_a_cap() {
    let limits: [fn(Route) -> Route; 2] = [
        |route| route.rate_limit(1, Duration::from_secs(10)),
        |route| route.concurrency(1),
    ];
    let ids: Vec<String> = (10..20).map(|number| number.to_string()).collect();
    let twice: Vec<(&str, &str)> = ids.iter().chain(&ids).map(|id| (id.as_str(), id.as_str())).collect();
    for (limit, batch) in limits.into_iter().flat_map(|limit| [(limit, 1), (limit, 5)]) {
        let setup = dead_letters_before(fallback(), &twice).await;
        // Rate limits need a store with checkpoints.
        let inbox = Inbox::new(setup.store().memory.clone(), "billing").unwrap();
        for (runs_per_id, dead) in [(1, 10), (2, 0)] {
            retry_all(&setup).await;
            let routes = Routes::new(()).on(limit(Route::subject("orders")), slow);
            let consumer = Consumer::new(setup.broker.clone(), inbox.clone())
                .batch(batch)
                .concurrency(4);
            consumer
                .until(sleep(Duration::from_secs(900)))
                .run_parallel(routes)
                .await
                .unwrap();

            let effects = setup.store().effects();
            for id in &ids {
                assert_eq!(effects.iter().filter(|effect| *effect == id).count(), runs_per_id);
            }
            assert_eq!(setup.pending().await.dead, dead);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn copy_is_found_after_its_handler_has_held_back() {
    async fn refuse_once(tx: &mut Tx, _: String, calls: &AtomicUsize, message: &Message) -> Result<(), BoxError> {
        if calls.fetch_add(1, Ordering::Relaxed) == 0 {
            return Err(Error::hold_back(Duration::from_secs(20), "429").into());
        }
        handle(tx, message).await
    }
    let setup = dead_letters_before(fallback(), &[("order-17", "17"); 2]).await;
    retry_all(&setup).await;
    let inbox = Inbox::new(setup.store().memory.clone(), "billing").unwrap();
    let consumer = Consumer::new(setup.broker.clone(), inbox).rate_limit(100, Duration::from_secs(1));
    let routes = Routes::new(AtomicUsize::new(0)).on("orders", refuse_once);
    consumer
        .until(sleep(Duration::from_secs(60)))
        .run_parallel(routes)
        .await
        .unwrap();
    assert_eq!(setup.store().effects(), ["17"]);
    assert!(dead_letters(&setup).await[0].error.contains("may be a copy"));
}

/// The consumers of two streams can share a group, and each of them takes the stored messages of both.
#[tokio::test(start_paused = true)]
async fn retry_with_a_hashed_id_claims_no_id_of_another_source() {
    let by_payload = IdSource::from_fn(|message: &Message| MessageId::from_bytes(&message.payload));
    for source in [by_payload, IdSource::position()] {
        let mut setup = Setup::new();
        deploy(&mut setup, source);
        publish(&setup, "17", "order 17");
        publish(&setup, "18", "order 18");
        setup.consumer().run(reject).await.unwrap();

        deploy(&mut setup, IdSource::header("Event-Id"));
        publish(&setup, "17", "payment 17");
        setup.consumer().run(handle).await.unwrap();
        retry_all(&setup).await;
        setup.consumer().run(handle).await.unwrap();
        publish(&setup, "18", "payment 18");
        setup.consumer().run(handle).await.unwrap();

        let mut effects = setup.store().effects();
        effects.sort();
        assert_eq!(effects, ["order 17", "order 18", "payment 17", "payment 18"]);
    }
}

/// That consumer cannot tell whether its source has replaced the one that found no id.
#[tokio::test(start_paused = true)]
async fn message_whose_id_a_retry_from_another_stream_has_taken_is_a_dead_letter() {
    let setup = dead_letters_before(IdSource::header("Event-Id"), &[("17", "order 17")]).await;
    retry_all(&setup).await;
    setup.consumer().run(handle).await.unwrap();
    publish(&setup, "17", "payment 17");
    setup.consumer().run(handle).await.unwrap();
    assert_eq!(dead_letters(&setup).await[0].message.origin, "message 1");
}

/// The batch commits the record of the redelivery's new id, although that message has not run.
#[tokio::test(start_paused = true)]
async fn dead_letter_whose_redelivery_was_batched_with_a_new_message_is_not_lost() {
    let mut setup = Setup::new();
    deploy(&mut setup, IdSource::header("Message-Id"));
    publish(&setup, "order-17", "17");
    // A process has stored the dead letter, and has crashed before its ack.
    let delivery = setup.broker.fetch(1).await.unwrap().remove(0);
    store_dead_letter(&setup, delivery.message, &delivery.invalid.unwrap().stored_text()).await;
    setup.broker.nack(&delivery.receipt, Duration::ZERO).await.unwrap();

    deploy(&mut setup, fallback());
    publish(&setup, "order-18", "18");
    for (effects, dead) in [(1, 1), (1, 1), (2, 0)] {
        setup.consumer().batch(10).run(handle).await.unwrap();
        assert_eq!(
            (setup.store().effects().len(), setup.pending().await.dead),
            (effects, dead)
        );
        retry_all(&setup).await;
    }
    assert!(setup.store().effects().contains(&"17".into()));
}

/// Stores round the time, so such an id could be that of another message.
#[tokio::test(start_paused = true)]
async fn retry_claims_no_id_that_needs_the_exact_time() {
    let id_of = |message: &Message| MessageId::new(format!("{:?}", message.published_at));
    let setup = dead_letters_before(IdSource::from_fn(id_of), &[("order-17", "17")]).await;
    let id = id_of(&dead_letters(&setup).await[0].message).unwrap();
    retry_all(&setup).await;
    setup.consumer().run(handle).await.unwrap();
    assert_eq!(setup.store().effects(), ["17"]);
    let operator = Inbox::new(setup.store().memory.clone(), "billing").unwrap();
    assert!(operator.find(id).await.unwrap().is_none());
}
