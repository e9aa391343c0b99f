//! A rolling deployment that adds or removes a type of message.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use inbox_consumer::{Consumer, Routes, Schedule, TestKit};
use inbox_core::store::internal::Hooked;
use inbox_core::{BoxError, Error, Inbox, MemoryInbox, MessageId, NewMessage, Transactions};
use inbox_test_support::{Logs, warnings};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::floods::Requests;
use crate::store::{Setup, Tx};
use crate::timers::{SECOND, billing};

const MINUTE: Duration = Duration::from_secs(60);

async fn note(tx: &mut Tx, text: String) -> Result<(), BoxError> {
    tx.apply(|effects| effects.push(text));
    Ok(())
}

fn old_routes(ignores_unknown: bool) -> Routes<Tx> {
    let routes = Routes::new(()).on("old", note).ignore("ignored");
    if ignores_unknown {
        routes.ignore_unknown()
    } else {
        routes
    }
}

fn message(subject: &str) -> NewMessage {
    NewMessage::new(subject, subject).unwrap().subject(subject)
}

async fn enqueue<S: Transactions>(inbox: &Inbox<S>, messages: impl Into<Vec<NewMessage>>) {
    let mut tx = inbox.store().begin().await.unwrap();
    inbox.enqueue_batch(&mut tx, messages).await.unwrap();
    inbox.store().commit(tx).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn enqueued_message_waits_for_a_replica_that_knows_its_type() {
    for ignores_unknown in [false, true] {
        let setup = Setup::new();
        let in_order = |subject| message(subject).ordering_key("k");
        enqueue(&setup.inbox, [in_order("new"), in_order("old"), message("ignored")]).await;
        let old = setup.consumer().attempts(1).batch(4);
        let old = old.run_parallel(old_routes(ignores_unknown));
        let new = async {
            sleep(MINUTE / 2).await;
            let waiting = setup.find("new").await.unwrap();
            assert_eq!((waiting.message.attempt, waiting.failures()), (0, Vec::new()));
            assert!(setup.find("ignored").await.is_none());
            let routes = old_routes(ignores_unknown).on("new", note);
            setup.consumer().attempts(1).run_parallel(routes).await
        };
        let (old, new) = tokio::try_join!(old, new).unwrap();
        assert_eq!((old.failed, new.failed), (0, 0));
        assert_eq!(setup.store().effects(), ["new", "old"]);
    }
}

#[tokio::test(start_paused = true)]
async fn message_that_no_replica_knows_is_a_dead_letter_an_hour_after_it_was_due() {
    let setup = Setup::new();
    // A handler has passed on a message from its broker.
    let mut forwarded = message("new").delay(90 * MINUTE);
    forwarded.message.origin = "ORDERS/17".into();
    enqueue(&setup.inbox, [forwarded]).await;
    sleep(90 * MINUTE).await;
    // Restarts do not make the hour begin again.
    let is_dead_after = async |time| {
        let consumer = Consumer::from_store(setup.inbox.clone()).until(sleep(time));
        consumer.run_parallel(old_routes(true)).await.unwrap().dead == 1
    };
    assert!(!is_dead_after(58 * MINUTE).await);
    assert!(is_dead_after(7 * MINUTE).await);
    let dead = setup.find("new").await.unwrap();
    assert!(dead.is_poison() && dead.error.contains("\"new\""), "{}", dead.error);

    assert!(setup.inbox.retry_checked(MessageId::new("new").unwrap()).await.unwrap());
    assert!(!is_dead_after(MINUTE).await, "after a retry, it waits again");
}

#[tokio::test(start_paused = true)]
async fn jobs_expire_only_when_no_consumer_works_through_their_lane() {
    async fn slow(_: &mut Tx, _: String) -> Result<(), BoxError> {
        sleep(30 * SECOND).await;
        Ok(())
    }
    let inbox = billing();
    let job = |number: u32| NewMessage::new(number.to_string(), "").unwrap().subject("new");
    enqueue(&inbox, (0..100).map(job).collect::<Vec<_>>()).await;
    let consumer = |time| Consumer::from_store(inbox.clone()).until(sleep(time));
    consumer(SECOND).run_parallel(old_routes(false)).await.unwrap();
    sleep(120 * MINUTE).await;

    let old = consumer(8 * MINUTE).run_parallel(old_routes(false));
    let new = consumer(8 * MINUTE).run_parallel(Routes::new(()).on("new", slow));
    let (old, new) = tokio::try_join!(old, new).unwrap();
    assert!(old.dead == 0 && new.processed >= 15, "{old:?} {new:?}");
    let old = consumer(6 * MINUTE).run_parallel(old_routes(false)).await.unwrap();
    assert_eq!(old.dead + new.processed, 100);
}

#[tokio::test(start_paused = true)]
async fn message_from_a_broker_does_not_wait_even_if_it_runs_from_the_store() {
    for (ignores_unknown, expected) in [(false, (0, 1)), (true, (1, 0))] {
        let setup = Setup::new();
        setup.broker.publish("new", "new", "");
        let routes = old_routes(ignores_unknown).leased(MINUTE);
        let counts = setup.consumer().run_parallel(routes).await.unwrap();
        assert_eq!(((counts.processed, counts.dead), counts.postponed), (expected, 0));
    }
}

#[tokio::test]
async fn test_kit_does_not_wait_for_another_replica() {
    let inbox = Inbox::new(MemoryInbox::with_state(Vec::new()), "billing").unwrap();
    enqueue(&inbox, [message("new")]).await;
    let delivered = TestKit::new(&inbox, old_routes(true)).deliver([]).await.unwrap();
    assert_eq!((delivered.dead_letters.len(), delivered.skipped), (1, Duration::ZERO));
}

#[tokio::test(start_paused = true)]
async fn one_of_five_consumers_gets_its_messages_and_runs_within_a_few_polls() {
    type Starts = Arc<Mutex<Vec<Instant>>>;
    async fn start(_: &mut Tx, (): (), starts: &Starts) -> Result<(), BoxError> {
        starts.lock().push(Instant::now());
        Ok(())
    }
    async fn run(tx: &mut Tx, _: SystemTime, starts: &Starts) -> Result<(), BoxError> {
        start(tx, (), starts).await
    }
    for is_schedule in [false, true] {
        // All share their wake-ups, as on a store that can notify.
        let (store, hook) = (billing().store().clone(), Requests::default());
        let (inbox, starts) = (
            Inbox::new(Hooked { store, hook }, "billing").unwrap(),
            Starts::default(),
        );
        let consumer = || Consumer::from_store(inbox.clone()).until(sleep(105 * SECOND));
        for _ in 0..4 {
            tokio::spawn(consumer().run_parallel(old_routes(false)));
        }
        let mut routes = Routes::new(Arc::clone(&starts)).on("new", start);
        if is_schedule {
            routes = routes.schedule(Schedule::every("tick", 5 * SECOND).unwrap(), run);
        } else {
            let new = |number: u32| {
                NewMessage::new(number.to_string(), "")
                    .unwrap()
                    .subject("new")
                    .delay(5 * number * SECOND)
            };
            enqueue(&inbox, (1..=20).map(new).collect::<Vec<_>>()).await;
        }
        consumer().run_parallel(routes).await.unwrap();
        let starts = starts.lock();
        let gaps: Vec<_> = starts.windows(2).map(|pair| pair[1] - pair[0]).collect();
        assert!(
            starts.len() >= 20 && gaps.iter().all(|gap| *gap < 8 * SECOND),
            "{gaps:?}"
        );
        println!("{gaps:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn message_that_nobody_knows_is_named_while_it_waits() {
    let inbox = billing();
    enqueue(&inbox, [message("new")]).await;
    let run = Consumer::from_store(inbox)
        .until(sleep(4 * MINUTE))
        .run_parallel(old_routes(false));
    let warnings = warnings("code=enqueued_type_unknown", async {
        assert_eq!(run.await.unwrap().dead, 0);
    })
    .await;
    assert!((3..=4).contains(&warnings.len()), "{warnings:?}");
}

const IGNORING: &str = "code=stored_message_ignored";

#[tokio::test(start_paused = true)]
async fn retry_and_dead_letter_of_a_removed_route_are_named_when_they_are_ignored() {
    async fn fail(_: &mut Tx, text: String) -> Result<(), BoxError> {
        if text == "dead" {
            return Err(Error::poison("no amount").into());
        }
        Err("no answer".into())
    }
    let setup = Setup::new();
    for (subject, id) in [
        ("removed", "retry"),
        ("removed", "dead"),
        ("ignored", "a"),
        ("old", "b"),
    ] {
        setup.broker.publish(subject, id, id);
    }
    let before = Consumer::new(setup.broker.clone(), setup.inbox.clone()).until(sleep(SECOND));
    let routes = Routes::new(()).on("removed", fail).on("ignored", fail).on("old", fail);
    before.run_parallel(routes).await.unwrap();
    assert!(
        setup
            .inbox
            .retry_checked(MessageId::new("dead").unwrap())
            .await
            .unwrap()
    );

    let (logs, _collecting) = Logs::warnings();
    let counts = setup.consumer().run_parallel(old_routes(true)).await.unwrap();
    assert_eq!(counts.processed, 4);
    assert_eq!(setup.store().effects(), ["b"]);
    assert_eq!(logs.count(IGNORING), 2);
    for (id, error) in [("retry", "no answer"), ("dead", "no amount")] {
        let id = format!("message_id={id:?}");
        assert_eq!(logs.count_lines(&[IGNORING, &id, error, "billing", "removed"]), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn ignored_message_that_has_only_waited_in_the_store_gets_no_warning() {
    let setup = Setup::new();
    setup.publish(["a", "b", "c", "d"]);
    let (logs, _collecting) = Logs::warnings();
    // With a lease, messages wait in the store.
    let consumer = Consumer::new(setup.broker, billing()).until(sleep(2 * MINUTE));
    let consumer = consumer.attempts(1).rate_limit(1, 10 * SECOND);
    let counts = consumer.run_parallel(old_routes(true).leased(MINUTE)).await.unwrap();
    assert_eq!((counts.processed, logs.count(IGNORING)), (4, 0));
}
