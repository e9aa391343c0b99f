//! When the step of a delivery runs, without a lease.

use std::sync::Arc;

use inbox_consumer::Routes;
use inbox_core::{BoxError, Message, MessageId, NewMessage, Transactions};
use parking_lot::Mutex;
use tokio::time::sleep;

use crate::order::key;
use crate::store::{Setup, Store, Tx, handle, write};
use crate::timers::{MINUTE, SECOND};

type Calls = Arc<Mutex<Vec<String>>>;

async fn send_mail(name: String, calls: &Calls) -> Result<(), BoxError> {
    calls.lock().push(name);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn step_does_not_run_for_a_committed_duplicate() {
    for store in [Store::new, Store::without_pending] {
        for batch in [1, 7] {
            let (setup, calls) = (Setup::with(store()), Calls::default());
            let names: Vec<String> = (0..100).map(|n| format!("mail {n}")).collect();
            for duplicates in [0, 100] {
                setup.publish(&names);
                let routes = Routes::new(Arc::clone(&calls)).on_step("orders", send_mail);
                let counts = setup.consumer().batch(batch).run_parallel(routes).await.unwrap();
                assert_eq!(counts.duplicates, duplicates);
            }
            assert_eq!(*calls.lock(), names);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn step_of_a_closure_runs_once_for_duplicates_in_one_batch() {
    let (setup, calls) = (Setup::new(), Calls::default());
    setup.publish(["a", "a", "b", "a"]);
    let step = async |message: &Message| send_mail(message.original_id.clone(), &calls).await;
    let consumer = setup.consumer().batch(10).prepare(step);
    let handler = async |tx: &mut Tx, message: &Message, (): &()| handle(tx, message).await;
    assert_eq!(consumer.run(handler).await.unwrap().duplicates, 2);
    assert_eq!(*calls.lock(), ["a", "b"]);
    assert_eq!(setup.store().effects(), ["a", "b"]);
}

#[tokio::test(start_paused = true)]
async fn step_runs_once_and_after_the_earlier_message_with_its_key_has_committed() {
    async fn bill(tx: &mut Tx, message: Message) -> Result<(), BoxError> {
        sleep(SECOND / 100).await;
        write(tx, &message);
        // Half of the orders wait for a retry in the store, and the others are only ahead in memory.
        if message.attempt == 1 && key(&message).parse::<u32>()? % 2 == 0 {
            return Err("test failure".into());
        }
        Ok(())
    }
    async fn charge(message: Message, (store, calls): &(Store, Calls)) -> Result<(), BoxError> {
        let is_billed = store.effects().contains(&format!("{} order", key(&message)));
        send_mail(format!("{} {is_billed}", key(&message)), calls).await
    }
    for (batch, concurrency) in [(1, 1), (10, 1), (10, 4)] {
        let (setup, calls) = (Setup::new(), Calls::default());
        for number in 10..30 {
            for kind in ["order", "payment"] {
                let name = format!("{number} {kind}");
                setup.broker.publish(kind, &name, name.as_str());
            }
        }
        let routes = Routes::new((setup.store().clone(), Arc::clone(&calls)));
        let consumer = setup.consumer().in_order_of(key).batch(batch).concurrency(concurrency);
        let counts = consumer
            .run_parallel(routes.on("order", bill).on_step("payment", charge))
            .await;
        assert_eq!(counts.unwrap().processed, 40);
        calls.lock().sort();
        let expected: Vec<String> = (10..30).map(|number| format!("{number} true")).collect();
        assert_eq!(*calls.lock(), expected, "batch {batch}, concurrency {concurrency}");
    }
}

#[tokio::test(start_paused = true)]
async fn skipped_step_runs_if_its_key_is_unblocked_before_the_transaction() {
    let (setup, calls) = (Setup::new(), Calls::default());
    let mut tx = setup.store().begin().await.unwrap();
    let blocker = NewMessage::new("blocker", "").unwrap().ordering_key("a").delay(MINUTE);
    setup.inbox.enqueue(&mut tx, blocker).await.unwrap();
    setup.store().commit(tx).await.unwrap();
    setup.publish(["a 1", "b 1"]);
    let step = async |message: &Message| {
        if message.original_id == "b 1" {
            assert!(setup.inbox.discard(MessageId::new("blocker")?).await?);
        }
        send_mail(message.original_id.clone(), &calls).await
    };
    let consumer = setup.consumer().batch(2).in_order_of(key).prepare(step);
    let handler = async |tx: &mut Tx, message: &Message, (): &()| handle(tx, message).await;
    assert_eq!(consumer.run(handler).await.unwrap().failed, 0);
    assert_eq!(*calls.lock(), ["b 1", "a 1"]);
    assert_eq!(setup.store().effects().len(), 2);
}

#[tokio::test(start_paused = true)]
async fn route_without_a_step_claims_each_message_once() {
    async fn bill(tx: &mut Tx, message: Message) -> Result<(), BoxError> {
        handle(tx, &message).await
    }
    let setup = Setup::new();
    setup.publish(["a", "b", "c"]);
    let routes = Routes::new(Calls::default())
        .on("orders", bill)
        .on_step("mails", send_mail);
    setup.consumer().run_parallel(routes).await.unwrap();
    assert_eq!(setup.inbox.counts().claimed, 3);
}

#[tokio::test(start_paused = true)]
async fn claim_of_a_message_with_a_step_is_counted_once() {
    let mut counts = Vec::new();
    for has_step in [false, true] {
        let setup = Setup::new();
        setup.publish(["a", "a", "b"]);
        let routes = Routes::new(Calls::default()).on_step("orders", send_mail);
        if has_step {
            setup.consumer().run_parallel(routes).await.unwrap();
        } else {
            setup.consumer().run(handle).await.unwrap();
        }
        counts.push(setup.inbox.counts());
    }
    assert_eq!(counts[0], counts[1]);
}
