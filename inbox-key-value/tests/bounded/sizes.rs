//! Transactions stay below the database's limit, or fail with a clear error.

use std::sync::Mutex;
use std::time::Duration;

use inbox_consumer::{Broker, Consumer, MemoryBroker, Missed, Schedule};
use inbox_core::{
    AfterUpdate, ErrorKind, MessageId, NewMessage, Pending, PendingChange, PendingState, Revision, Timer, Transactions,
    Update,
};
use inbox_key_value::{KeyValueInbox, TransactionLimit};
use inbox_test_support::OneMessage;
use tokio::time::sleep;

use crate::{Billing, Database, HOUR, LIMITS, SECOND, Test, enqueue, messages, open, take_all, with_keys};

const MANY: usize = 200;

#[track_caller]
fn assert_all_have_fitted(inbox: &Billing) {
    let state = inbox.store().database().state();
    assert_eq!((state.refusals, state.wasted), (0, 0));
}

/// Returns the number of processed messages. Those of the subject `flaky` fail once.
async fn run_for<B: Broker>(time: Duration, consumer: Consumer<B, KeyValueInbox<Database>>) -> Test<usize> {
    let counts = consumer.batch(MANY).until(sleep(time)).run(async |tx, message| {
        tx.writes.insert(message.original_id.clone().into(), Some(vec![1]));
        match (&message.subject[..], message.attempt) {
            ("flaky", 1) => Err("the first attempt fails"),
            _ => Ok(()),
        }
    });
    Ok(counts.await?.processed.try_into()?)
}

#[tokio::test(start_paused = true)]
async fn timers_and_requests_fire() -> Test {
    for limit in LIMITS {
        let inbox = open(Database::new(limit)).await?;
        for number in 0..MANY {
            let mut tx = inbox.store().begin().await?;
            let timer = Timer::new(format!("timer-{number}"), "")?.ordering_key(number.to_string());
            inbox
                .set_timer(&mut tx, timer.id(format!("setting-{number}")).after(SECOND))
                .await?;
            inbox
                .request_run(&mut tx, Timer::new(format!("job-{number}"), "")?)
                .await?;
            inbox.store().commit(tx).await?;
        }
        assert_eq!(
            run_for(30 * SECOND, Consumer::from_store(inbox.clone())).await?,
            2 * MANY
        );
        assert_all_have_fitted(&inbox);
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn schedule_makes_up_for_its_missed_runs() -> Test {
    for limit in LIMITS {
        let inbox = open(Database::new(limit)).await?;
        let schedule = Schedule::every("report", HOUR)?.missed(Missed::RunAll);
        let run = || {
            run_for(
                30 * SECOND,
                Consumer::from_store(inbox.clone()).schedule(schedule.clone()),
            )
        };
        run().await?;
        sleep(150 * HOUR).await;
        let runs = run().await?;
        assert!((150..=151).contains(&runs), "{runs}");
        assert_all_have_fitted(&inbox);
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn large_batches_run_with_retries_keys_and_a_rate_limit() -> Test {
    for (limit, rate) in LIMITS.into_iter().flat_map(|limit| [(limit, 20), (limit, 10_000)]) {
        let (inbox, broker) = (open(Database::new(limit)).await?, MemoryBroker::new());
        for number in 0..MANY {
            let subject = if number % 7 == 0 { "flaky" } else { "fine" };
            broker.publish(subject, &format!("order-{number}"), (number % 30).to_string());
        }
        let consumer = Consumer::new(broker, inbox.clone())
            .in_order_of(|order| String::from_utf8_lossy(&order.payload).into())
            .rate_limit(rate, SECOND);
        assert_eq!(run_for(120 * SECOND, consumer).await?, MANY);
        assert_all_have_fitted(&inbox);
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn process_batch_runs_each_handler_once_and_in_order() -> Test {
    let (inbox, handled) = (
        open(Database::new(LIMITS[0])).await?,
        Mutex::new(Vec::<MessageId>::new()),
    );
    let ids: Vec<_> = messages("order", MANY).map(|new| new.message.id).collect();
    let outcomes = inbox.process_batch(
        &ids,
        |id| *id,
        async |_, new| {
            handled.lock().unwrap().extend(new.iter().copied());
            Test::Ok(())
        },
    );
    assert!(outcomes.await.iter().all(Result::is_ok));
    assert_eq!(handled.into_inner()?, ids);
    Ok(())
}

/// Takes many messages through each method that has no transaction of the caller's.
async fn use_each_method(inbox: &Billing, reason: &str) -> Test {
    let (store, group, all) = (inbox.store(), inbox.group(), [true; MANY]);
    enqueue(inbox, with_keys(messages("order", MANY), MANY)).await?;
    let leases = take_all(inbox).await?;
    assert_eq!(store.renew_batch(group, &leases, HOUR).await?, all);
    let postpone = |lease| Update::new(lease, AfterUpdate::Due(HOUR)).error(reason).notes("{}");
    let updates: Vec<Update> = leases.into_iter().map(postpone).collect();
    assert_eq!(store.update_batch(group, &updates).await?, all);
    assert_eq!(take_all(inbox).await?, []);
    sleep(HOUR).await;
    assert_eq!(store.release_batch(group, &take_all(inbox).await?).await?, all);
    assert_eq!(take_all(inbox).await?.len(), MANY);
    sleep(2 * SECOND).await;
    let interrupted = take_all(inbox).await?;
    store.finish_batch(group, &interrupted[..MANY / 2]).await?;
    store.release_batch(group, &interrupted[MANY / 2..]).await?;
    let waiting = store.list_pending(group, None, None, 1_000).await?;
    let waiting: Vec<_> = waiting.iter().map(Revision::from).collect();
    assert_eq!(
        store.change_batch(group, PendingChange::Discard, &waiting).await?,
        all[..MANY / 2]
    );
    sleep(3 * HOUR).await;
    assert_eq!(inbox.count_old(HOUR).await?, MANY as u64);
    assert_eq!(inbox.purge(HOUR).await?, MANY as u64);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn own_transactions_are_split_by_their_keys() -> Test {
    for limit in LIMITS {
        let inbox = open(Database::new(limit)).await?;
        use_each_method(&inbox, "later").await?;
        assert_all_have_fitted(&inbox);
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn own_transactions_are_split_by_their_bytes() -> Test {
    let inbox = open(Database::new(TransactionLimit::new(128, 8_000))).await?;
    use_each_method(&inbox, &"long ".repeat(400)).await?;
    assert_eq!(inbox.store().database().state().refusals, 0);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn interrupted_queues_are_taken_again() -> Test {
    for limit in LIMITS {
        let inbox = open(Database::new(limit)).await?;
        for key in ["a", "b", "c", "d", "e", "f", "g", "h", "i"] {
            enqueue(&inbox, messages(key, 10).map(|message| message.ordering_key(key))).await?;
            take_all(&inbox).await?;
        }
        sleep(2 * SECOND).await;
        assert_eq!(run_for(30 * SECOND, Consumer::from_store(inbox.clone())).await?, 90);
        assert_eq!(inbox.store().database().state().refusals, 0);
    }
    Ok(())
}

#[tokio::test]
async fn callers_transaction_that_is_too_large_gets_a_clear_error() -> Test {
    let inbox = open(Database::new(LIMITS[0])).await?;
    let large = vec![NewMessage::new("large", vec![0; LIMITS[0].bytes])?];
    for (batch, advice) in [
        (messages("order", 40).collect(), "at most 8 messages"),
        (large, "smaller messages"),
    ] {
        let mut tx = inbox.store().begin().await?;
        inbox.enqueue_batch(&mut tx, batch).await?;
        let error = inbox.store().commit(tx).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidInput);
        assert!(error.to_string().contains(advice), "{error}");
    }
    assert_eq!(inbox.count_pending().await?.waiting, 0);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn handler_that_writes_too_much_fails_alone() -> Test {
    let (inbox, broker) = (open(Database::new(LIMITS[0])).await?, MemoryBroker::new());
    for lines in [50, 51, 200, 52, 53] {
        broker.publish("orders", &lines.to_string(), "");
    }
    let consumer = Consumer::new(broker, inbox.clone()).batch(40).attempts(2);
    let counts = consumer.until(sleep(30 * SECOND)).run(async |tx, order| {
        for line in 0..order.original_id.parse::<u32>()? {
            tx.writes
                .insert(format!("{}/{line}", order.original_id).into(), Some(vec![1]));
        }
        Test::Ok(())
    });
    assert_eq!(counts.await?.processed, 4);
    let dead = inbox.find_pending(MessageId::new("200")?).await?.unwrap();
    assert_eq!(
        (dead.state, &dead.error[..]),
        (PendingState::Dead, "too many operations")
    );
    Ok(())
}

#[tokio::test]
async fn setup_refuses_a_limit_that_is_too_low() {
    let error = open(Database::new(TransactionLimit::new(31, usize::MAX)))
        .await
        .unwrap_err();
    assert!(error.to_string().contains("needs 32 keys"), "{error}");
}
