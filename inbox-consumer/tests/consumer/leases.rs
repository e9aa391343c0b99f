//! Tests of steps under a lease.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use inbox_core::{BoxError, Delivery, Inbox, Message, PendingState};
use inbox_test_support::OneMessage;

use crate::store::{Setup, Tx, write};

const SECOND: Duration = Duration::from_secs(1);

/// An external service that detects concurrent calls for the same message, and calls with an old token.
#[derive(Default)]
struct Payments {
    calls: Mutex<Vec<(String, i64, u32)>>,
    open: Mutex<Vec<String>>,
}

struct Call<'p>(&'p Payments, String);

impl Drop for Call<'_> {
    fn drop(&mut self) {
        self.0.open.lock().unwrap().retain(|open| *open != self.1);
    }
}

impl Payments {
    async fn pay(&self, message: &Message, takes: Duration) -> Result<u32, BoxError> {
        let id = message.original_id.clone();
        {
            let (mut open, mut calls) = (self.open.lock().unwrap(), self.calls.lock().unwrap());
            assert!(!open.contains(&id), "two calls for {id} at the same time");
            let last = calls.iter().rfind(|(other, ..)| *other == id).map(|call| call.1);
            assert!(last.is_none_or(|last| last < message.token), "tokens grow");
            open.push(id.clone());
            calls.push((id.clone(), message.token, message.attempt));
        }
        let _call = Call(self, id);
        tokio::time::sleep(takes).await;
        if message.payload.starts_with(b"bad") && message.attempt < 3 {
            return Err("declined for now".into());
        }
        Ok(message.attempt)
    }
}

#[tokio::test(start_paused = true)]
async fn each_attempt_of_a_leased_step_has_a_greater_token() {
    let setup = Setup::new();
    setup.publish(["one", "bad", "two"]);
    let payments = Payments::default();
    let prepare = async |message: &Message| payments.pay(message, 55 * SECOND).await;
    let consumer = setup.consumer().concurrency(3).prepare(prepare).leased(10 * SECOND);
    let counts = consumer.run(async |tx: &mut Tx, message: &Message, attempt: &u32| {
        assert_eq!(*attempt, message.attempt);
        write(tx, message);
        Ok::<_, BoxError>(())
    });
    let counts = counts.await.unwrap();
    assert_eq!((counts.processed, counts.failed), (3, 2), "{counts:?}");
    let calls = payments.calls.lock().unwrap();
    let of_bad: Vec<u32> = calls.iter().filter(|call| call.0 == "bad").map(|call| call.2).collect();
    assert_eq!((calls.len(), &*of_bad), (5, &[1, 2, 3][..]));
}

/// Others wait until the lease of the crashed consumer expires.
#[tokio::test(start_paused = true)]
async fn message_of_a_crashed_consumer_is_processed_after_its_lease_expires() {
    let setup = Setup::new();
    setup.publish(["one"]);
    let (payments, runs) = (Payments::default(), Arc::new(AtomicU32::new(0)));
    for takes in [1000 * SECOND, SECOND] {
        let prepare = async |message: &Message| {
            runs.fetch_add(1, Ordering::Relaxed);
            payments.pay(message, takes).await
        };
        let consumer = setup
            .consumer()
            .handler_timeout(2000 * SECOND)
            .prepare(prepare)
            .leased(10 * SECOND);
        let running = consumer.run(async |tx: &mut Tx, message: &Message, _: &u32| {
            write(tx, message);
            Ok::<_, BoxError>(())
        });
        let _ = tokio::time::timeout(200 * SECOND, running).await;
    }
    assert_eq!((setup.store().effects().len(), runs.load(Ordering::Relaxed)), (1, 2));
    assert_eq!(setup.pending().await.leased, 0);
}

/// The store is unavailable for longer than the lease. Another consumer may then start the step.
#[tokio::test(start_paused = true)]
async fn step_is_cancelled_when_its_lease_is_lost() {
    let setup = Setup::new();
    setup.publish(["one"]);
    let (payments, store) = (Payments::default(), setup.store().clone());
    let prepare = async |message: &Message| {
        if payments.calls.lock().unwrap().is_empty() {
            let store = store.clone();
            tokio::spawn(async move {
                store.set_down(true);
                tokio::time::sleep(20 * SECOND).await;
                store.set_down(false);
            });
        }
        payments.pay(message, 40 * SECOND).await
    };
    let consumer = setup.consumer().prepare(prepare).leased(10 * SECOND);
    let counts = consumer.run(async |tx: &mut Tx, message: &Message, _: &u32| {
        write(tx, message);
        Ok::<_, BoxError>(())
    });
    let counts = counts.await.unwrap();
    assert_eq!((counts.processed, counts.failed), (1, 0), "{counts:?}");
    assert_eq!(counts.lost_leases, 1);
    assert_eq!(payments.calls.lock().unwrap().len(), 2);
}

/// The consumer deletes the pending message before its handler runs, so that no other consumer can take it.
#[tokio::test(start_paused = true)]
async fn other_consumers_do_not_take_a_message_while_it_is_retried() {
    let setup = Setup::new();
    setup.publish(["one"]);
    let runs = AtomicU32::new(0);
    let handler = async |tx: &mut Tx, message: &Message| {
        if runs.fetch_add(1, Ordering::Relaxed) == 0 {
            return Err("the first attempt fails");
        }
        tokio::time::sleep(900 * SECOND).await;
        write(tx, message);
        Ok(())
    };
    let consumer = || setup.consumer().handler_timeout(1000 * SECOND).run(handler);
    let (one, two) = tokio::join!(consumer(), consumer());
    assert_eq!(one.unwrap().processed + two.unwrap().processed, 1);
    assert_eq!(runs.load(Ordering::Relaxed), 2);
    assert!(setup.find("one").await.is_none());
    assert_eq!(
        setup.inbox.list_pending(None::<PendingState>, None, 10).await.unwrap(),
        []
    );
}

#[tokio::test(start_paused = true)]
async fn slow_step_does_not_delay_other_messages() {
    let setup = Setup::new();
    setup.publish(["slow"]);
    setup.publish((0..20).map(|n| format!("{n}")));
    let payments = Payments::default();
    let prepare = async |message: &Message| {
        let takes = if message.payload == b"slow" {
            50 * SECOND
        } else {
            SECOND
        };
        payments.pay(message, takes).await
    };
    let done = Mutex::new(Vec::new());
    let start = tokio::time::Instant::now();
    let consumer = setup.consumer().concurrency(3).prepare(prepare).leased(10 * SECOND);
    let counts = consumer.run(async |tx: &mut Tx, message: &Message, _: &u32| {
        write(tx, message);
        done.lock().unwrap().push(start.elapsed());
        Ok::<_, BoxError>(())
    });
    assert_eq!(counts.await.unwrap().processed, 21);
    let done = done.lock().unwrap();
    assert!(done[19] < 20 * SECOND && done[20] >= 50 * SECOND, "{done:?}");
}

/// The handler has ended its transaction itself, and then lost its lease. That the message has a record proves nothing,
/// because each pending message has one.
#[tokio::test(start_paused = true)]
async fn message_that_another_consumer_has_taken_over_does_not_become_a_dead_letter() {
    let setup = Setup::new();
    setup.publish(["one"]);
    let runs = AtomicU32::new(0);
    let inbox = Inbox::new(setup.store().memory.clone(), "billing").unwrap();
    let handler = async |tx: &mut Tx, _: &Message| {
        if runs.fetch_add(1, Ordering::Relaxed) == 1 {
            setup.store().roll_back_in_handler(tx).await;
            inbox.store().advance_clock(1000 * SECOND);
            let taken = inbox.store().take(inbox.group(), 1, 1000 * SECOND).await.unwrap();
            let (other, message) = (inbox.clone(), taken[0].message.clone());
            tokio::spawn(async move {
                tokio::time::sleep(SECOND).await;
                let delivery = Delivery::new(message.id).with_lease(message.token);
                let write = async |tx: &mut Tx| {
                    write(tx, &message);
                    Ok::<_, BoxError>(())
                };
                other.process(delivery, write).await.unwrap()
            });
        }
        Err::<(), _>("test failure")
    };
    let counts = setup.consumer().run(handler).await.unwrap();
    tokio::time::sleep(2 * SECOND).await;
    assert_eq!((counts.failed, counts.dead), (2, 0), "{counts:?}");
    assert_eq!(setup.store().effects(), ["one"]);
    assert_eq!(setup.find("one").await, None);
}
