//! Ordered ids: where their numbers come from, and how a group switches to them.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use futures_util::future::join_all;
use inbox_consumer::{Broker, Consumer, IdSource, MemoryBroker, OrderedIds, Outbox};
use inbox_core::store::internal::{Call, Hook, Hooked};
use inbox_core::{
    BoxError, Checkpoints, Error, ErrorKind, Inbox, MemoryInbox, Message, MessageId, NewMessage, PendingChange,
    PendingFilter, PendingState, Timer, Transactions,
};
use inbox_test_support::{Random, warnings};
use tokio::time::{sleep, timeout};

use crate::store::{Effects, Setup, handle, write};

const SECOND: Duration = Duration::from_secs(1);
const RETENTION: Duration = Duration::from_secs(24 * 60 * 60);

type Billing = Inbox<MemoryInbox<Effects>>;

fn billing() -> Billing {
    Inbox::new(MemoryInbox::with_state(Effects::new()), "billing").unwrap()
}

fn unordered() -> IdSource {
    IdSource::header("Message-Id")
}

fn ordered() -> OrderedIds {
    unordered().ordered()
}

fn identify(source: impl Into<IdSource>, id: &str) -> Message {
    let mut message = IdSource::unidentified([]);
    message.headers.push("Message-Id", id);
    message.origin = "orders/0/17".into();
    message.published_at = Some(SystemTime::UNIX_EPOCH + Duration::from_micros(5_001));
    source.into().identify(message, ()).message
}

/// Returns a process that gets these messages, whose payloads are their ids.
fn process(
    inbox: &Billing,
    ids: impl Into<IdSource>,
    messages: &[&str],
) -> Consumer<MemoryBroker, MemoryInbox<Effects>> {
    let broker = MemoryBroker::new().ids(ids);
    for id in messages {
        broker.publish("orders", id, *id);
    }
    Consumer::new(broker, inbox.clone()).until(sleep(5 * SECOND))
}

/// Runs a process that gets one more copy of a message, and returns the text of a refusal.
async fn deploy(inbox: &Billing, ids: impl Into<IdSource>) -> Result<(), String> {
    let ended = process(inbox, ids, &["order-17"])
        .retention(RETENTION)
        .run(handle)
        .await;
    ended.map(drop).map_err(|error| {
        assert_eq!(error.kind(), ErrorKind::InvalidInput);
        error.to_string()
    })
}

#[test]
fn number_is_taken_from_the_id() {
    for (text, number) in [
        ("order-17", Some(17)),
        ("0017", Some(17)),
        ("1541815603606036480", Some(1_541_815_603_606_036_480)),
        ("01ARZ3NDEKTSV4RRFFQ69G5FAV", Some(1_469_922_850_259)),
        ("evt_01arz3ndektsv4rrffq69g5fav", Some(1_469_922_850_259)),
        ("81ARZ3NDEKTSV4RRFFQ69G5FAV", None),
        ("01ARZ3NDEKTSV4RRFFQ69G5FAU", None),
        ("18446744073709551616", None),
        ("order17", None),
        ("17-", None),
        ("e519b160-7c2d-400e-b105-586005070328", None),
    ] {
        let expected = number.map_or(MessageId::new(text), |number| MessageId::ordered(number, text));
        let message = identify(ordered(), text);
        assert_eq!((message.id, &*message.original_id), (expected.unwrap(), text));
    }
    assert_eq!(
        identify(ordered().switched_during(18..30), "17").id,
        MessageId::new("17").unwrap()
    );
    assert_eq!(
        identify(ordered().switched_during(17..30), "17").id,
        MessageId::ordered(17, "17").unwrap()
    );
}

#[test]
fn position_is_ordered_by_its_time() {
    let source = IdSource::from(IdSource::position().ordered());
    assert!(source.is_position());
    let position = MessageId::from_parts(["orders/0/17", "5001000"]).unwrap();
    let message = identify(source, "");
    assert_eq!(message.id, MessageId::ordered(5, position.to_string()).unwrap());
    assert_eq!(message.original_id, message.id.to_string());
}

#[tokio::test(start_paused = true)]
async fn start_says_why_it_cannot_switch() {
    let inbox = billing();
    let refuses = async |ids: IdSource, reason| {
        let refusal = deploy(&inbox, ids).await.unwrap_err();
        assert!(refusal.contains(reason), "{refusal}");
    };
    let switched = |numbers| IdSource::from(ordered().switched_during(numbers));
    deploy(&inbox, unordered()).await.unwrap();
    refuses(ordered().into(), "has run with unordered ids").await;
    refuses(switched(20..30), "has run with unordered ids").await;

    deploy(&inbox, ordered().switching_at(20)).await.unwrap();
    inbox.store().advance_clock(RETENTION);
    // After a rollback, the wait begins again.
    deploy(&inbox, unordered()).await.unwrap();
    deploy(&inbox, ordered().switching_at(20)).await.unwrap();
    refuses(switched(20..30), "still needs its earlier records").await;

    inbox.store().advance_clock(RETENTION);
    for ids in [ordered().into(), switched(19..30), switched(20..20)] {
        refuses(ids, "use `.switched_during(20..END)`").await;
    }
    for ids in [switched(20..30), switched(20..31), ordered().switching_at(20).into()] {
        deploy(&inbox, ids).await.unwrap();
    }
    inbox.reset_checkpoints().await.unwrap();
    for ids in [
        unordered(),
        ordered().into(),
        ordered().switching_at(21).into(),
        switched(20..30),
    ] {
        refuses(ids, "must end with `.ordered().switched_during(20..31)`").await;
    }
    assert_eq!(inbox.store().state(Clone::clone), ["order-17"]);
}

/// The group's setting is lost, as in a restore without the checkpoints.
#[tokio::test(start_paused = true)]
async fn switch_recognizes_ordered_records_whatever_its_number() {
    let inbox = billing();
    deploy(&inbox, ordered()).await.unwrap();
    replace_row(&inbox, None).await;
    let refusal = deploy(&inbox, ordered()).await.unwrap_err();
    assert!(refusal.contains("has lost its checkpoints"), "{refusal}");
    deploy(&inbox, ordered().switching_at(1_000)).await.unwrap();
    assert_eq!(inbox.store().state(Clone::clone), ["order-17"]);
}

/// Changes the group's setting, and returns the one before.
async fn replace_row(inbox: &Billing, new: Option<&str>) -> Option<String> {
    let (store, group) = (inbox.store(), inbox.group());
    let read = store.read_checkpoints(group, "ids").await.unwrap();
    assert!(store.swap_checkpoint(group, read.swap("ids", new)).await.unwrap());
    read.rows.get("ids").cloned()
}

/// A later change of such a source would give other ids, and look the same to a start.
#[tokio::test(start_paused = true)]
async fn source_is_ordered_as_a_whole_and_by_texts() {
    let function = || IdSource::from_fn(|message| MessageId::from_bytes(&message.payload));
    for (ids, reason) in [
        (IdSource::from(ordered()).ordered().into(), "in part or twice"),
        (IdSource::from(ordered()).or(IdSource::position()), "in part or twice"),
        (IdSource::cloud_events().or(ordered().into()), "in part or twice"),
        (function().ordered().into(), "use `from_text_fn`"),
        (unordered().or(function()).ordered().into(), "use `from_text_fn`"),
    ] {
        let refusal = deploy(&billing(), ids).await.unwrap_err();
        assert!(refusal.contains(reason), "{refusal}");
    }
    let text = IdSource::from_text_fn(|message| String::from_utf8(message.payload.clone()));
    let inbox = billing();
    deploy(&inbox, IdSource::cloud_events().or(text).ordered())
        .await
        .unwrap();
    let record = inbox.find(MessageId::ordered(17, "order-17").unwrap()).await;
    assert!(record.unwrap().is_some());
}

#[tokio::test(start_paused = true)]
async fn switch_does_not_end_while_a_copy_could_run_beside_a_retry() {
    let inbox = billing();
    let run = async |ids: IdSource| {
        let consumer = process(&inbox, ids, &["bad-25", "bad-900"]).retention(RETENTION);
        consumer.attempts(1).run(handle).await
    };
    run(unordered()).await.unwrap();
    deploy(&inbox, ordered().switching_at(20)).await.unwrap();
    inbox.store().advance_clock(2 * RETENTION);

    let far_ahead = MessageId::new("bad-900").unwrap();
    let refuses = async || {
        let refusal = deploy(&inbox, ordered().switched_during(20..30)).await.unwrap_err();
        assert!(
            refusal.contains(&far_ahead.to_string()) && refusal.contains("900"),
            "{refusal}"
        );
    };
    refuses().await;
    // An operator can still retry a discarded message.
    assert!(inbox.discard(far_ahead).await.unwrap());
    refuses().await;

    let counts = run(ordered().switched_during(20..901).into()).await.unwrap();
    assert_eq!((counts.duplicates, counts.dead), (2, 0));
}

#[tokio::test(start_paused = true)]
async fn id_that_chooses_the_shard_stops_the_switch_before_any_effect() {
    let orders: Vec<String> = (0..20).map(|number| format!("order-{number}")).collect();
    let orders: Vec<&str> = orders.iter().map(String::as_str).collect();
    let by_id: fn(&Message) -> usize = |message| usize::from(message.id.as_bytes()[15] % 2);
    let by_payload: fn(&Message) -> usize = |message| message.payload.len() % 2;
    // The consumer notices it also while no message has reached the number.
    for (first, shard, is_refused) in [(0, by_id, true), (100, by_id, true), (0, by_payload, false)] {
        let shards = [billing(), billing()];
        let run = async |ids: IdSource| {
            let consumer = process(&shards[0], ids, &orders).sharded(shards.to_vec(), shard);
            consumer.batch(20).run(handle).await
        };
        run(unordered()).await.unwrap();
        let ended = run(ordered().switching_at(first).into()).await;
        let refusal = ended
            .err()
            .filter(|error| error.to_string().contains("chooses the shard"));
        assert_eq!(refusal.is_some(), is_refused);
        let effects: usize = shards.iter().map(|inbox| inbox.store().state(Vec::len)).sum();
        assert_eq!(effects, orders.len());
    }
}

#[tokio::test(start_paused = true)]
async fn processes_of_a_new_group_start_together_without_a_warning() {
    let inbox = billing();
    let starts = async {
        let all = join_all((0..3).map(|_| deploy(&inbox, ordered()))).await;
        assert_eq!(all, [Ok(()), Ok(()), Ok(())]);
    };
    assert_eq!(warnings("code=ordered_ids_*", starts).await, [""; 0]);
    assert_eq!(inbox.store().state(Clone::clone), ["order-17"]);
}

#[tokio::test(start_paused = true)]
async fn group_that_has_run_is_refused_with_and_without_a_retention_and_can_roll_back() {
    for retention in [None, Some(RETENTION)] {
        // The second leaves only a dead letter. With shards, the first has no record.
        for (order, shards) in [("order-17", 1), ("bad-17", 1), ("order-17", 2)] {
            let shards: Vec<_> = (0..shards).map(|_| billing()).collect();
            let last = shards.len() - 1;
            let run = async |ids: IdSource| {
                let consumer = process(&shards[0], ids, &[order]).sharded(shards.clone(), move |_| last);
                let consumer = retention.into_iter().fold(consumer, Consumer::retention);
                consumer.attempts(1).run(handle).await
            };
            run(unordered()).await.unwrap();
            let refusal = run(ordered().into()).await.unwrap_err();
            assert!(refusal.to_string().contains("has run with unordered ids"), "{refusal}");
            for shard in &shards {
                let read = shard.store().read_checkpoints(shard.group(), "ids").await.unwrap();
                assert!(read.rows.is_empty(), "{read:?}");
            }
            assert_eq!(run(unordered()).await.unwrap().duplicates, 1);
        }
    }
}

/// What a store does when it is asked for processed messages.
#[derive(Clone, Copy)]
enum Search {
    Takes(Duration),
    IsUnsupported,
}

impl<S: Sync> Hook<S> for Search {
    async fn around<T: Send>(
        &self,
        _: &S,
        call: Call,
        work: impl Future<Output = Result<T, Error>> + Send,
    ) -> Result<T, Error> {
        match self {
            _ if call.name != "has_processed_messages" => {}
            Self::Takes(time) => sleep(*time).await,
            Self::IsUnsupported => return Err(Error::new(ErrorKind::Unsupported, "cannot tell")),
        }
        work.await
    }
}

async fn start_ordered(inbox: &Billing, hook: Search, retention: Option<Duration>) -> Result<(), Error> {
    let store = inbox.store().clone();
    let consumer = Consumer::new(
        MemoryBroker::new().ids(ordered()),
        Inbox::new(Hooked { store, hook }, "billing")?,
    );
    let consumer = retention.into_iter().fold(consumer, Consumer::retention);
    consumer.until(sleep(20 * SECOND)).run(handle).await.map(drop)
}

async fn with_enqueued(messages: usize) -> Billing {
    let inbox = billing();
    let mut tx = inbox.store().begin().await.unwrap();
    for number in 0..messages {
        let job = NewMessage::new(format!("job-{number}"), "job").unwrap();
        inbox.enqueue(&mut tx, job).await.unwrap();
    }
    inbox.store().commit(tx).await.unwrap();
    inbox.store().advance_clock(SECOND);
    inbox
}

#[tokio::test(start_paused = true)]
async fn new_group_starts_with_enqueued_messages_also_while_another_process_finishes_them() {
    for retention in [None, Some(RETENTION)] {
        let inbox = with_enqueued(3).await;
        let start = |time| start_ordered(&inbox, Search::Takes(time), retention);
        let both = async {
            tokio::try_join!(start(SECOND / 10), start(2 * SECOND)).unwrap();
        };
        assert_eq!(warnings("code=ordered_ids_*", Box::pin(both)).await, [""; 0]);
        assert_eq!(inbox.store().state(Vec::len), 3);
    }
}

#[tokio::test(start_paused = true)]
async fn consumer_with_unordered_ids_starts_although_the_search_for_its_history_times_out() {
    let (inbox, broker) = (billing(), MemoryBroker::new());
    broker.publish("orders", "17", "order");
    let (store, hook) = (inbox.store().clone(), Search::Takes(RETENTION));
    let consumer = Consumer::new(broker, Inbox::new(Hooked { store, hook }, "billing").unwrap());
    consumer.until(sleep(60 * SECOND)).run(handle).await.unwrap();
    assert_eq!(inbox.store().state(Vec::len), 1);
}

#[tokio::test(start_paused = true)]
async fn store_that_cannot_tell_whether_the_group_is_new_keeps_the_warning() {
    for (search, enqueued) in [(Search::IsUnsupported, 1), (Search::Takes(RETENTION), 1_000)] {
        let inbox = with_enqueued(enqueued).await;
        let start = async { start_ordered(&inbox, search, None).await.unwrap() };
        assert_eq!(
            warnings("code=ordered_ids_history_unknown", Box::pin(start))
                .await
                .len(),
            1
        );
        assert_eq!(inbox.store().state(Vec::len), enqueued);
    }
    // With a retention, the ages of its records tell.
    let inbox = billing();
    deploy(&inbox, unordered()).await.unwrap();
    let refusal = start_ordered(&inbox, Search::IsUnsupported, Some(RETENTION))
        .await
        .unwrap_err();
    assert!(refusal.to_string().contains("has run with unordered ids"), "{refusal}");
}

#[tokio::test(start_paused = true)]
async fn each_shard_is_checked() {
    let shards = [billing(), billing()];
    deploy(&shards[1], unordered()).await.unwrap();
    let consumer = process(&shards[0], ordered(), &["order-17"]).sharded(shards.to_vec(), |_| 1);
    let refusal = consumer.retention(RETENTION).run(handle).await.unwrap_err();
    assert!(refusal.to_string().contains("has run with unordered ids"), "{refusal}");
    assert_eq!(shards[1].store().state(Clone::clone), ["order-17"]);
}

#[tokio::test(start_paused = true)]
async fn what_cannot_be_checked_is_a_warning() {
    let by_a_function = async {
        let ids = IdSource::from_fn(|message| MessageId::ordered(17, String::from_utf8_lossy(&message.payload)));
        process(&billing(), ids, &["a", "b"]).run(handle).await.unwrap();
    };
    assert_eq!(
        warnings("code=ordered_ids_from_custom_function", by_a_function)
            .await
            .len(),
        1
    );

    let inbox = billing();
    deploy(&inbox, ordered().switching_at(20)).await.unwrap();
    let end_without_a_retention = async {
        let consumer = process(&inbox, ordered().switched_during(20..30), &[]);
        consumer.run(handle).await.unwrap();
    };
    assert_eq!(
        warnings("code=ordered_ids_switch_age_unknown", end_without_a_retention)
            .await
            .len(),
        1
    );

    let without_a_consumer = async { drop(identify(ordered(), "17")) };
    assert_eq!(
        warnings("code=ordered_ids_unchecked", without_a_consumer).await.len(),
        1
    );
}

#[tokio::test(start_paused = true)]
async fn ordered_ids_need_the_table_of_checkpoints() {
    let consumer = Consumer::new(MemoryBroker::new().ids(ordered()), Setup::new().inbox);
    let refusal = consumer.until(sleep(SECOND)).run(handle).await.unwrap_err();
    assert!(
        refusal.to_string().contains("need the table of checkpoints"),
        "{refusal}"
    );
}

/// Runs two processes side by side, which get copies of the same orders. Some ids are used for a second payload. Handlers fail at
/// random, and the first process crashes.
async fn roll_out(inbox: &Billing, versions: [IdSource; 2], orders: &[u32], random: &Random) {
    let run = async |ids: IdSource, lifetime| {
        let broker = MemoryBroker::new().ids(ids);
        let mut copies = [orders, orders].concat();
        copies.sort_by_cached_key(|_| random.below(1_000));
        for order in copies {
            publish(&broker, order);
        }
        let consumer = Consumer::new(broker, inbox.clone()).retention(RETENTION);
        let consumer = consumer.batch(1 + random.below(6) as usize).concurrency(2).attempts(2);
        let running = consumer.run(async |tx, message| {
            write(tx, message);
            sleep(random.millis(20)).await;
            if random.below(4) == 0 {
                Err("test failure".into())
            } else {
                Ok::<_, BoxError>(())
            }
        });
        timeout(lifetime, Box::pin(running)).await.unwrap_err();
    };
    let [old, new] = versions;
    let later = async {
        sleep(SECOND / 100 + random.millis(100)).await;
        run(new, 10 * SECOND).await;
    };
    tokio::join!(run(old, random.millis(600)), later);
}

/// Does what version 0.1.4 does, which neither reads nor writes the group's setting. Some orders stay dead letters.
async fn run_released_version(inbox: &Billing, orders: &[u32]) {
    let row = replace_row(inbox, None).await;
    let broker = MemoryBroker::new();
    for order in orders {
        publish(&broker, *order);
    }
    let consumer = Consumer::new(broker, inbox.clone()).attempts(1);
    let running = consumer.until(sleep(5 * SECOND)).run(async |tx, message| {
        write(tx, message);
        if message.payload.ends_with(b"3") {
            return Err("test failure".into());
        }
        Ok::<_, BoxError>(())
    });
    Box::pin(running).await.unwrap();
    replace_row(inbox, row.as_deref()).await;
    let (store, group) = (inbox.store(), inbox.group());
    let read = store.read_checkpoints(group, "collisions").await.unwrap();
    assert!(
        store
            .swap_checkpoint(group, read.swap("collisions", None))
            .await
            .unwrap()
    );
}

/// The last two of every ten orders have the same id.
fn publish(broker: &MemoryBroker, order: u32) {
    let id = format!("order-{}", order - order % 10 / 9);
    broker.publish("orders", &id, order.to_string());
}

#[tokio::test(start_paused = true)]
async fn rolling_deployments_with_redeliveries_give_each_effect_once() {
    let seeds = std::env::var("INBOX_TEST_SEEDS").map_or(12, |seeds| seeds.parse().unwrap());
    for seed in 0..seeds {
        let (inbox, random) = (billing(), Random::new(seed));
        let orders: Vec<u32> = (0..120).collect();
        // Most of these are too low, so that both versions get messages beyond them.
        let first = random.below(70).into();
        let switching = || IdSource::from(ordered().switching_at(first));
        roll_out(&inbox, [unordered(), switching()], &orders[..20], &random).await;
        roll_out(&inbox, [switching(), unordered()], &orders[..40], &random).await;
        roll_out(&inbox, [unordered(), switching()], &orders[..60], &random).await;
        inbox.store().advance_clock(RETENTION);

        // Rollbacks leave no trace, neither just before the second deployment nor after it.
        run_released_version(&inbox, &orders[60..80]).await;
        let end = (90 + random.below(20)).into();
        let last = || IdSource::from(ordered().switched_during(first..end));
        roll_out(&inbox, [switching(), last()], &orders[60..80], &random).await;
        run_released_version(&inbox, &orders[60..90]).await;
        roll_out(&inbox, [last(), switching()], &orders[60..], &random).await;

        // This ends the leases of crashed processes.
        inbox.store().advance_clock(RETENTION / 2);
        process(&inbox, last(), &[]).run(handle).await.unwrap();
        let dead = inbox.select(&PendingFilter::new().state(PendingState::Dead)).await;
        let dead = dead.unwrap().effects_checked();
        let retried = inbox.apply(PendingChange::Retry, &dead, |_| ()).await;
        assert_eq!(retried.unwrap().len(), dead.len());
        process(&inbox, last(), &[]).run(handle).await.unwrap();
        let effects = inbox.store().state(Clone::clone);
        let mut effects: Vec<u32> = effects.iter().map(|order| order.parse().unwrap()).collect();
        effects.sort_unstable();
        assert_eq!(effects, orders, "seed {seed}");
    }
}

#[tokio::test(start_paused = true)]
async fn second_message_from_before_a_switch_is_skipped_when_the_first_record_is_gone() {
    let inbox = billing();
    run_released_version(&inbox, &[8, 9]).await;
    assert!(inbox.forget(MessageId::new("order-8").unwrap()).await.unwrap());

    let broker = MemoryBroker::new().ids(ordered().switching_at(0));
    publish(&broker, 9);
    let consumer = Consumer::new(broker, inbox.clone()).retention(RETENTION);
    let counts = consumer.until(sleep(5 * SECOND)).run(handle).await.unwrap();
    assert_eq!(counts.duplicates, 1);
    assert_eq!(inbox.store().state(Clone::clone), ["8"]);
}

/// Returns the ids that receivers get if each cause has two follow-ups and a timer.
async fn sent(inbox: &Billing, first: Option<u64>, causes: &[&str]) -> BTreeSet<MessageId> {
    let mut outbox = Outbox::new(inbox).unwrap();
    if let Some(first) = first {
        outbox = outbox.ordered_ids_from(first);
    }
    let receiver = MemoryBroker::new();
    let consumer = process(inbox, ordered(), causes).run(async |tx, cause| {
        for name in ["invoice", "mail"] {
            outbox
                .send(tx, outbox.follow_up_as(cause, name, []).subject(name))
                .await?;
        }
        outbox
            .set_timer(tx, Timer::new(&cause.original_id, [])?.subject("reminder"))
            .await
    });
    let relay = outbox.relay(receiver.clone()).until(sleep(10 * SECOND)).run();
    tokio::try_join!(Box::pin(consumer), Box::pin(relay)).unwrap();
    let published = receiver.fetch(1_000).await.unwrap();
    published.iter().map(|fetched| fetched.message.id).collect()
}

#[tokio::test(start_paused = true)]
async fn follow_ups_and_timers_take_the_number_of_their_cause() {
    for cause in [
        "order-17",
        "1541815603606036480",
        "019b7700-1c2d-700e-b105-586b05b70328",
    ] {
        let ids = sent(&billing(), Some(0), &[cause]).await;
        let cause = identify(ordered(), cause).id;
        assert_eq!(ids.len(), 3);
        assert!(ids.iter().all(|id| id.as_bytes()[..6] == cause.as_bytes()[..6]));
    }
    let usual = sent(&billing(), None, &["17"]).await;
    let expected = usual.iter().map(|id| MessageId::ordered(17, id.to_string()).unwrap());
    assert_eq!(sent(&billing(), Some(17), &["17"]).await, expected.collect());
    assert_eq!(
        sent(&billing(), Some(0), &["a"]).await,
        sent(&billing(), None, &["a"]).await
    );
}

#[tokio::test(start_paused = true)]
async fn restore_gives_the_same_ids_also_across_the_deployment() {
    for seed in 0..5 {
        let (inbox, random) = (billing(), Random::new(seed));
        let empty = inbox.store().backup();
        // Many have the same number.
        let causes: Vec<String> = (0..20)
            .map(|n| format!("{n}-{}", n / 10 * 100 + random.below(3)))
            .collect();
        let causes: Vec<&str> = causes.iter().map(String::as_str).collect();
        let mut before = sent(&inbox, None, &causes[..10]).await;
        before.extend(sent(&inbox, Some(100), &causes[10..]).await);
        assert_eq!(before.len(), 60);

        inbox.store().restore(&empty);
        assert_eq!(sent(&inbox, Some(100), &causes).await, before, "seed {seed}");
    }
}

#[tokio::test(start_paused = true)]
async fn relay_warns_of_each_change() {
    let inbox = billing();
    for (first, expected) in [(None, 0), (Some(5), 1), (Some(5), 0), (Some(6), 1), (None, 1)] {
        let run = async { drop(sent(&inbox, first, &[]).await) };
        assert_eq!(
            warnings("code=outbox_id_setting_*", run).await.len(),
            expected,
            "{first:?}"
        );
    }
}
