//! Ordered ids: where their numbers come from, and how a group switches to them.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use futures_util::future::join_all;
use inbox_consumer::{Broker, Consumer, IdSource, MemoryBroker, OrderedIds, Outbox};
use inbox_core::{BoxError, ErrorKind, Inbox, MemoryInbox, Message, MessageId, PendingState, Timer};
use tokio::time::{sleep, timeout};

use crate::events::warnings;
use crate::random::Random;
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
    let own = unordered().ordered_by(|id| id.split(':').next()?.parse().ok());
    assert_eq!(identify(own, "5:17").id, MessageId::ordered(5, "5:17").unwrap());
    assert_eq!(
        identify(ordered().starting_at(18), "17").id,
        MessageId::new("17").unwrap()
    );
    assert_eq!(
        identify(ordered().starting_at(17), "17").id,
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
    deploy(&inbox, unordered()).await.unwrap();
    refuses(ordered().into(), "has run with unordered ids").await;
    refuses(ordered().starting_at(20).into(), "has run with unordered ids").await;
    refuses(IdSource::from(ordered()).ordered().into(), "ordered twice").await;

    deploy(&inbox, ordered().switching_at(20)).await.unwrap();
    inbox.store().advance_clock(RETENTION);
    // After a rollback, the wait begins again.
    deploy(&inbox, unordered()).await.unwrap();
    deploy(&inbox, ordered().switching_at(20)).await.unwrap();
    refuses(ordered().starting_at(20).into(), "still needs its earlier records").await;

    inbox.store().advance_clock(RETENTION);
    refuses(ordered().into(), "use `.starting_at(20)`").await;
    deploy(&inbox, ordered().starting_at(20)).await.unwrap();
    deploy(&inbox, ordered().switching_at(20)).await.unwrap();
    inbox.reset_checkpoints().await.unwrap();
    for ids in [unordered(), ordered().into(), ordered().switching_at(21).into()] {
        refuses(ids, "add `.ordered().starting_at(20)`").await;
    }
    assert_eq!(inbox.store().state(Clone::clone), ["order-17"]);
}

#[tokio::test(start_paused = true)]
async fn processes_of_a_new_group_start_together_without_a_warning() {
    let inbox = billing();
    let starts = async {
        let all = join_all((0..3).map(|_| deploy(&inbox, ordered()))).await;
        assert_eq!(all, [Ok(()), Ok(()), Ok(())]);
    };
    assert_eq!(warnings("ordered ids", starts).await, [""; 0]);
    assert_eq!(inbox.store().state(Clone::clone), ["order-17"]);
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
    let without_a_retention = async {
        process(&billing(), ordered(), &[]).run(handle).await.unwrap();
    };
    assert_eq!(
        warnings("cannot tell whether it has records", without_a_retention)
            .await
            .len(),
        1
    );

    let without_checkpoints = async {
        let consumer = Consumer::new(MemoryBroker::new().ids(ordered()), Setup::new().inbox);
        consumer.until(sleep(SECOND)).run(handle).await.unwrap();
    };
    assert_eq!(
        warnings("cannot check that ordered ids", without_checkpoints)
            .await
            .len(),
        1
    );

    let with_shards = async {
        let consumer = process(&billing(), ordered().switching_at(20), &[]);
        consumer
            .sharded(vec![billing(), billing()], |_| 0)
            .run(handle)
            .await
            .unwrap();
    };
    assert_eq!(warnings("chooses its shard", with_shards).await.len(), 1);

    let without_a_consumer = async { drop(identify(ordered(), "17")) };
    assert_eq!(warnings("nothing has checked", without_a_consumer).await.len(), 1);
}

/// Runs two processes side by side, which get copies of the same orders. Some ids are used for a second payload. Handlers fail at
/// random, and the first process crashes.
async fn roll_out(inbox: &Billing, versions: [IdSource; 2], orders: &[u32], random: &Random) {
    let run = async |ids: IdSource, lifetime| {
        let broker = MemoryBroker::new().ids(ids);
        let mut copies = [orders, orders].concat();
        copies.sort_by_cached_key(|_| random.below(1_000));
        for order in copies {
            broker.publish(
                "orders",
                &format!("order-{}", order - order % 10 / 9),
                order.to_string(),
            );
        }
        let consumer = Consumer::new(broker, inbox.clone())
            .retention(RETENTION)
            .compare_payloads();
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

#[tokio::test(start_paused = true)]
async fn rolling_deployments_with_redeliveries_give_each_effect_once() {
    let seeds = std::env::var("INBOX_TEST_SEEDS").map_or(12, |seeds| seeds.parse().unwrap());
    for seed in 0..seeds {
        let (inbox, random) = (billing(), Random::new(seed));
        let orders: Vec<u32> = (0..100).collect();
        // Most of these are too low, so that both versions get messages beyond them.
        let first = random.below(70).into();
        let switching = || IdSource::from(ordered().switching_at(first));
        roll_out(&inbox, [unordered(), switching()], &orders[..20], &random).await;
        roll_out(&inbox, [switching(), unordered()], &orders[..40], &random).await;
        roll_out(&inbox, [unordered(), switching()], &orders[..60], &random).await;
        inbox.store().advance_clock(RETENTION);
        let last = || IdSource::from(ordered().starting_at(first));
        roll_out(&inbox, [switching(), last()], &orders[60..80], &random).await;
        roll_out(&inbox, [last(), switching()], &orders[60..], &random).await;

        // This ends the leases of crashed processes.
        inbox.store().advance_clock(RETENTION / 2);
        process(&inbox, last(), &[]).run(handle).await.unwrap();
        for dead in inbox.list_pending(PendingState::Dead, None, 500).await.unwrap() {
            assert!(inbox.retry_checked(dead.message.id).await.unwrap());
        }
        process(&inbox, last(), &[]).run(handle).await.unwrap();
        let effects = inbox.store().state(Clone::clone);
        let mut effects: Vec<u32> = effects.iter().map(|order| order.parse().unwrap()).collect();
        effects.sort_unstable();
        assert_eq!(effects, orders, "seed {seed}");
    }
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
        assert_eq!(warnings("ordered_ids_from", run).await.len(), expected, "{first:?}");
    }
}
