//! Named timers, with the real consumer.

use std::time::{Duration, SystemTime};

use inbox_consumer::{Consumer, MemoryBroker, Routes, Schedule, TestKit};
use inbox_core::operators::TimerRequest;
use inbox_core::{
    BoxError, Cancellation, Error, ErrorKind, Inbox, MemoryInbox, Message, MessageId, NewMessage, PendingState, Timer,
    Transactions, Upkeep,
};
use inbox_test_support::{Logs, warnings};
use tokio::task::JoinHandle;
use tokio::time::sleep;
use tracing::Level;

use crate::store::{Effects, Setup, Store, Tx, handle};

pub(crate) const SECOND: Duration = Duration::from_secs(1);
pub(crate) const MINUTE: Duration = Duration::from_secs(60);

pub(crate) type Billing = Inbox<MemoryInbox<Effects>>;

pub(crate) fn billing() -> Billing {
    Inbox::new(MemoryInbox::with_state(Effects::new()), "billing").unwrap()
}

pub(crate) fn effects(inbox: &Billing) -> Effects {
    inbox.store().state(Clone::clone)
}

/// Returns a consumer that shares only the store with `inbox`, like another process.
pub(crate) fn process(inbox: &Billing, broker: &MemoryBroker) -> Consumer<MemoryBroker, MemoryInbox<Effects>> {
    Consumer::new(broker.clone(), Inbox::new(inbox.store().clone(), "billing").unwrap())
}

fn start(inbox: &Billing) -> JoinHandle<impl Sized + use<>> {
    tokio::spawn(
        process(inbox, &MemoryBroker::new())
            .attempts(1)
            .poll_interval(3 * SECOND)
            .run(handle),
    )
}

/// Returns a timer whose id and payload are `text`.
fn timer(name: &str, text: &str, delay: Duration) -> Timer {
    Timer::new(name, text).unwrap().id(text).after(delay)
}

async fn set(inbox: &Billing, timer: Timer) {
    let mut tx = inbox.store().begin().await.unwrap();
    inbox.set_timer(&mut tx, timer).await.unwrap();
    inbox.store().commit(tx).await.unwrap();
}

async fn cancel(inbox: &Billing, name: &str) -> Cancellation {
    let mut tx = inbox.store().begin().await.unwrap();
    let answer = inbox.cancel_timer(&mut tx, name).await.unwrap();
    inbox.store().commit(tx).await.unwrap();
    answer
}

/// Checks that no group has a pending message, not even that of the timers.
pub(crate) async fn assert_nothing_is_left(inbox: &Billing) {
    for group in inbox.store().groups().await.unwrap() {
        let left = inbox.for_group(group).unwrap().list_pending(None, None, 9).await;
        assert_eq!(left.unwrap(), []);
    }
}

#[tokio::test(start_paused = true)]
async fn only_the_last_setting_fires_and_nothing_is_left() {
    let inbox = billing();
    let _running = [start(&inbox), start(&inbox)];
    for name in ["moved", "cancelled", "kept"] {
        set(&inbox, timer(name, name, MINUTE)).await;
    }
    sleep(50 * SECOND).await;
    set(&inbox, timer("moved", "later", MINUTE)).await;
    assert_eq!(cancel(&inbox, "cancelled").await, Cancellation::Cancelled);
    let mut rolled_back = inbox.store().begin().await.unwrap();
    inbox.cancel_timer(&mut rolled_back, "kept").await.unwrap();
    drop(rolled_back);
    sleep(9 * SECOND).await;
    assert!(effects(&inbox).is_empty());
    sleep(50 * SECOND).await;
    assert_eq!(effects(&inbox), ["kept"]);
    sleep(MINUTE).await;
    assert_eq!(effects(&inbox), ["kept", "later"]);
    assert_nothing_is_left(&inbox).await;
    assert_eq!(cancel(&inbox, "kept").await, Cancellation::NotFound);
}

#[tokio::test(start_paused = true)]
async fn cancel_removes_a_dead_letter_of_the_timer_and_a_delayed_message() {
    let inbox = billing();
    let _running = start(&inbox);
    set(&inbox, timer("a", "bad", SECOND)).await;
    let mut tx = inbox.store().begin().await.unwrap();
    let delayed = NewMessage::new("delayed", "delayed").unwrap().delay(600 * MINUTE);
    inbox.enqueue(&mut tx, delayed.ordering_key("k")).await.unwrap();
    let next = NewMessage::new("next", "next").unwrap().ordering_key("k");
    inbox.enqueue(&mut tx, next).await.unwrap();
    inbox.store().commit(tx).await.unwrap();
    sleep(70 * MINUTE).await;
    assert_eq!(inbox.count_pending().await.unwrap().dead, 1);

    assert_eq!(cancel(&inbox, "a").await, Cancellation::Interrupted);
    let mut tx = inbox.store().begin().await.unwrap();
    let answer = inbox.cancel(&mut tx, MessageId::new("delayed").unwrap()).await;
    assert_eq!(answer.unwrap(), Cancellation::Cancelled);
    inbox.store().commit(tx).await.unwrap();
    sleep(MINUTE).await;
    assert_eq!(effects(&inbox), ["next"]);
    assert_nothing_is_left(&inbox).await;
}

#[tokio::test(start_paused = true)]
async fn handler_needs_no_id_and_can_set_its_own_timer_again() {
    let (inbox, broker) = (billing(), MemoryBroker::new());
    let mut tx = inbox.store().begin().await.unwrap();
    let refused = inbox.set_timer(&mut tx, Timer::new("again", "").unwrap()).await;
    assert!(refused.unwrap_err().to_string().contains("needs an id"));
    drop(tx);

    broker.publish("orders", "1", "x");
    let consumer = process(&inbox, &broker).until(sleep(10 * MINUTE));
    let handler = async |tx: &mut Tx, message: &Message| {
        if message.payload.len() < 4 {
            let again = Timer::new("again", [&message.payload[..], b"x"].concat())?;
            inbox.set_timer(tx, again.after(MINUTE)).await?;
        }
        handle(tx, message).await
    };
    consumer.run(handler).await.unwrap();
    assert_eq!(effects(&inbox), ["x", "xx", "xxx", "xxxx"]);
    assert_nothing_is_left(&inbox).await;
}

#[tokio::test(start_paused = true)]
async fn timer_with_a_used_id_is_a_dead_letter_and_not_lost() {
    let inbox = billing();
    let _running = start(&inbox);
    for _ in 0..2 {
        set(&inbox, timer("a", "same", SECOND)).await;
        sleep(MINUTE).await;
    }
    let dead = inbox.list_pending(PendingState::Dead, None, 9).await.unwrap();
    assert!(dead[0].error.contains("was used before"), "{dead:?}");
    assert!(inbox.retry_checked(dead[0].message.id).await.unwrap());
    sleep(MINUTE).await;
    assert_eq!(effects(&inbox), ["same", "same"]);
}

#[tokio::test(start_paused = true)]
async fn operator_runs_and_cancels_timers() {
    let inbox = billing();
    for (name, request) in [("run", TimerRequest::Run), ("cancel", TimerRequest::Cancel)] {
        set(&inbox, timer(name, name, 600 * MINUTE)).await;
        assert!(inbox.request_timer(name, request).await.unwrap().is_some());
    }
    let _running = start(&inbox);
    sleep(MINUTE).await;
    assert_eq!(effects(&inbox), ["run"]);
    assert_nothing_is_left(&inbox).await;
}

#[tokio::test(start_paused = true)]
async fn store_names_the_part_that_it_lacks() {
    let setup = Setup::with(Store::without_pending());
    let mut tx = setup.store().begin().await.unwrap();
    let run = async |consumer: Consumer<_, _>| consumer.run(handle).await.unwrap_err();
    let errors: [(Error, &str); 3] = [
        (
            setup
                .inbox
                .set_timer(&mut tx, timer("a", "a", SECOND))
                .await
                .unwrap_err(),
            "`Pending`",
        ),
        (
            run(setup.consumer().schedule(Schedule::every("a", SECOND).unwrap())).await,
            "`Pending`",
        ),
        (run(Setup::new().consumer().rate_limit(1, SECOND)).await, "checkpoints"),
    ];
    for (error, method) in errors {
        assert_eq!(error.kind(), ErrorKind::Unsupported);
        assert!(BoxError::from(error).to_string().contains(method));
    }
}

#[tokio::test(start_paused = true)]
async fn kit_and_consumers_agree_on_the_order() {
    async fn note(tx: &mut Tx, text: String) -> Result<(), BoxError> {
        tx.apply(|effects| effects.push(text));
        Ok(())
    }
    let now = SystemTime::now();
    let [real, tested] = [billing(), billing()];
    for inbox in [&real, &tested] {
        for (name, time) in [
            ("6", now + 9 * MINUTE),
            ("3", now + MINUTE),
            ("4", now + MINUTE),
            ("2", now - MINUTE),
            ("1", now - 2 * MINUTE),
            ("5", now + 2 * MINUTE),
        ] {
            set(
                inbox,
                timer(name, name, SECOND).at(time).subject("note").ordering_key("k"),
            )
            .await;
            sleep(SECOND).await;
        }
    }
    let kit = TestKit::new(&tested, Routes::new(()).on("note", note));
    assert_eq!(kit.advance(10 * MINUTE).await.unwrap().failed, 0);
    sleep(10 * MINUTE).await;
    let _running = [start(&real), start(&real), start(&real)];
    sleep(MINUTE).await;
    assert_eq!(effects(&real), ["1", "2", "3", "4", "5", "6"]);
    assert_eq!(effects(&tested), effects(&real));
}

#[tokio::test(start_paused = true)]
async fn handler_for_batches_is_told_once_that_its_timers_need_ids() {
    let (inbox, broker) = (billing(), MemoryBroker::new());
    for number in 0..20 {
        broker.publish("orders", &number.to_string(), "");
    }
    let handler = async |tx: &mut Tx, messages: &[&Message]| {
        for message in messages {
            inbox
                .set_timer(tx, Timer::new(&message.original_id, "")?.after(MINUTE))
                .await?;
        }
        Ok::<_, Error>(())
    };
    let consumer = process(&inbox, &broker).batch(10).until(sleep(SECOND));
    let logged = warnings("code=batch_timer_without_id", async {
        consumer.run_batches(handler).await.unwrap();
    })
    .await;
    assert_eq!((logged.len(), inbox.timers(99, 99).await.unwrap().len()), (1, 20));
    assert!(logged[0].contains("`.id(..)`"), "{logged:?}");
}

#[tokio::test(start_paused = true)]
async fn timer_moves_to_another_shard() {
    let [old, new] = [billing(), billing()];
    for name in ["paid", "unpaid"] {
        set(&old, timer(name, name, 10 * MINUTE).ordering_key(name)).await;
    }
    set(&old, timer("withdrawn", "withdrawn", MINUTE)).await;
    old.request_timer("withdrawn", TimerRequest::Cancel).await.unwrap();
    assert!(old.read_timer("withdrawn").await.unwrap().is_none());
    sleep(5 * MINUTE).await;
    for name in ["paid", "unpaid"] {
        set(&new, old.read_timer(name).await.unwrap().unwrap()).await;
        assert_eq!(cancel(&old, name).await, Cancellation::Cancelled);
    }
    let _running = [start(&old), start(&new)];
    assert_eq!(cancel(&new, "paid").await, Cancellation::Cancelled);
    sleep(4 * MINUTE).await;
    assert!(effects(&new).is_empty());
    sleep(2 * MINUTE).await;
    assert_eq!((effects(&old).len(), effects(&new)), (0, vec!["unpaid".to_owned()]));
}

#[tokio::test(start_paused = true)]
async fn cancel_stops_a_timer_of_its_own_batch() {
    let inbox = billing();
    for (seconds, name) in (1..).zip(["first", "paid", "other", "remind", "last"]) {
        set(&inbox, timer(name, name, seconds * SECOND)).await;
    }
    sleep(MINUTE).await;
    let answers = parking_lot::Mutex::new(Vec::new());
    let handler = async |tx: &mut Tx, message: &Message| {
        if message.original_id == "paid" {
            let answer = inbox.cancel_timer(tx, "remind").await?;
            answers.lock().push(answer);
        }
        handle(tx, message).await
    };
    let consumer = process(&inbox, &MemoryBroker::new()).batch(10).attempts(1);
    consumer.until(sleep(MINUTE)).run(handler).await.unwrap();
    assert_eq!(effects(&inbox), ["first", "paid", "other", "last"]);
    assert_eq!(*answers.lock(), [Cancellation::NotFound, Cancellation::Interrupted]);
    assert_nothing_is_left(&inbox).await;
}

/// After an outage, the payments wait in the broker. After a restore, they are read again.
#[tokio::test(start_paused = true)]
async fn paused_timers_wait_for_the_messages_that_cancel_them() {
    for is_restored in [false, true] {
        let (inbox, broker) = (billing(), MemoryBroker::new());
        let pay = || (1..=100).for_each(|order| broker.publish("paid", &order.to_string(), ""));
        let handler = async |tx: &mut Tx, message: &Message| {
            if message.subject != "paid" {
                return handle(tx, message).await;
            }
            sleep(SECOND / 10).await;
            inbox.cancel_timer(tx, &message.original_id).await?;
            Ok(())
        };
        for order in (0..=100).map(|order| order.to_string()) {
            set(&inbox, timer(&order, &format!("remind-{order}"), MINUTE)).await;
        }
        if is_restored {
            let backup = inbox.store().backup();
            pay();
            let consumer = process(&inbox, &broker).until(sleep(MINUTE / 2));
            consumer.run(handler).await.unwrap();
            assert_eq!(inbox.timers(999, 999).await.unwrap().len(), 1);
            inbox.store().restore(&backup);
        }
        pay();
        sleep(2 * MINUTE).await;

        inbox.pause_timers().await.unwrap();
        let operator = async {
            broker.drained().await;
            inbox.resume_timers().await.unwrap();
        };
        let consumer = process(&inbox, &broker).until(sleep(MINUTE));
        tokio::join!(consumer.run(handler), operator).0.unwrap();
        assert_eq!(effects(&inbox), ["remind-0"]);
    }
}

#[tokio::test(start_paused = true)]
async fn cancel_stops_a_running_step_and_logs_that() {
    async fn export(name: String, inbox: &Billing) -> Result<(), BoxError> {
        sleep(20 * SECOND).await;
        let mut tx = inbox.store().begin().await?;
        tx.apply(move |effects| effects.push(name));
        Ok(inbox.store().commit(tx).await?)
    }
    let (logs, _collecting) = Logs::collect(&[("", Level::INFO)]);
    let inbox = billing();
    let mut tx = inbox.store().begin().await.unwrap();
    let job = NewMessage::new("job", "job").unwrap().subject("export");
    inbox.enqueue(&mut tx, job).await.unwrap();
    inbox.store().commit(tx).await.unwrap();
    set(&inbox, timer("timer", "timer", Duration::ZERO).subject("export")).await;

    let operator = async {
        sleep(5 * SECOND).await;
        let mut tx = inbox.store().begin().await.unwrap();
        let result = inbox.cancel(&mut tx, MessageId::new("job").unwrap()).await;
        inbox.store().commit(tx).await.unwrap();
        assert_eq!(
            [result.unwrap(), cancel(&inbox, "timer").await],
            [Cancellation::Interrupted; 2]
        );
    };
    let consumer = Consumer::from_store(inbox.clone()).concurrency(2).until_drained();
    let run = consumer.run_parallel(Routes::new(inbox.clone()).on_step("export", export));
    let (counts, ()) = tokio::join!(Box::pin(run), operator);
    assert_eq!((counts.unwrap().lost_leases, effects(&inbox).len()), (0, 0));
    for id in ["message_id=\"job\"", "message_id=\"timer\""] {
        assert_eq!(logs.count_lines(&["INFO", "stopped a running step", id]), 1);
    }
    assert_eq!(logs.count_lines(&["WARN"]), 0);
}
