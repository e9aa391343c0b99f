//! Closures and the results of their steps may borrow, and need not be `Send`, although the engine is.

use std::cell::{Cell, RefCell};
use std::future::pending;
use std::rc::Rc;
use std::time::Duration;

use inbox_consumer::{BrokerEvent, Consumer, MemoryBroker};
use inbox_core::{BoxError, Inbox, MemoryInbox};
use tokio::sync::Semaphore;
use tokio::task::yield_now;
use tokio::time::sleep;

fn consumer_of(messages: usize) -> Consumer<MemoryBroker, MemoryInbox> {
    let broker = MemoryBroker::new();
    for number in 0..messages {
        broker.publish("orders", &format!("order-{number}"), "");
    }
    let inbox = Inbox::new(MemoryInbox::new(), "billing").unwrap();
    Consumer::new(broker.clone(), inbox).until(async move { broker.drained().await })
}

#[tokio::test(start_paused = true)]
async fn each_handler_gets_the_result_of_its_own_step() {
    let matches = Rc::new(Cell::new(0));
    let consumer = consumer_of(50).batch(4).concurrency(3);
    consumer
        .prepare(async |message| Ok::<_, BoxError>((Rc::clone(&matches), message.id)))
        .run(async |_, message, (matches, id)| {
            yield_now().await;
            matches.set(matches.get() + usize::from(*id == message.id));
            Ok::<_, BoxError>(())
        })
        .await
        .unwrap();
    assert_eq!((matches.get(), Rc::strong_count(&matches)), (50, 1));
}

#[tokio::test(start_paused = true)]
async fn result_is_dropped_before_the_next_step() {
    let printer = RefCell::new(());
    let counts = consumer_of(20)
        .prepare(async |_| printer.try_borrow_mut())
        .run(async |_, _, _| Ok::<_, BoxError>(()))
        .await
        .unwrap();
    assert_eq!((counts.processed, counts.failed), (20, 0));
}

#[tokio::test(start_paused = true)]
async fn result_is_dropped_while_another_step_waits_for_it() {
    let printers = Semaphore::new(1);
    let counts = consumer_of(4)
        .concurrency(4)
        .prepare(async |_| printers.acquire().await)
        .run(async |_, _, _| {
            sleep(Duration::from_secs(1)).await;
            Ok::<_, BoxError>(())
        })
        .await
        .unwrap();
    assert_eq!((counts.processed, counts.failed), (4, 0));
}

#[tokio::test(start_paused = true)]
async fn late_handler_is_dropped_before_its_message_returns_to_the_broker() {
    struct CountsNacks<'t>(&'t MemoryBroker, &'t Cell<Option<usize>>);
    impl Drop for CountsNacks<'_> {
        fn drop(&mut self) {
            self.1.set(Some(nacks(self.0)));
        }
    }

    let broker = MemoryBroker::new();
    broker.publish("orders", "order-17", "");
    let nacks_at_the_drop = Cell::new(None);
    Consumer::new(broker.clone(), Inbox::new(MemoryInbox::new(), "billing").unwrap())
        .until(sleep(Duration::from_secs(1)))
        .run(async |_, _| {
            let _counts = CountsNacks(&broker, &nacks_at_the_drop);
            pending::<Result<(), BoxError>>().await
        })
        .await
        .unwrap();
    assert_eq!((nacks_at_the_drop.get(), nacks(&broker)), (Some(0), 1));
}

fn nacks(broker: &MemoryBroker) -> usize {
    let is_nack = |(_, event): &&(usize, BrokerEvent)| matches!(event, BrokerEvent::Nacked(_));
    broker.events().iter().filter(is_nack).count()
}
