//! How a consumer finds the messages that its own process enqueues, and responds to the store's offers. The clock is
//! simulated.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use inbox_consumer::{Consumer, Route, Routes};
use inbox_core::store::internal::Offer;
use inbox_core::{BoxError, Inbox, MessageId, NewMessage, Transactions};
use inbox_test_support::OneMessage;
use tokio::sync::oneshot::error::TryRecvError;
use tokio::time::sleep;

use crate::outbox::{Answer, Scripted, outbox_with};
use crate::store::{Store, Tx};

const MILLISECOND: Duration = Duration::from_millis(1);
const HOUR: Duration = Duration::from_secs(3_600);

/// Shorter than the 250 ms after which a consumer that relies on notifications polls once more.
const SETTLING_TIME: Duration = Duration::from_millis(240);

const SLOW_JOB: Duration = Duration::from_secs(10);
const WORKERS: usize = 2;

#[derive(Debug, PartialEq)]
enum Response {
    Accepted,
    Declined,
    None,
}

/// One process, and the number of handovers that its consumer has sent.
struct Instance {
    inbox: Inbox<Store>,
    handovers: Arc<AtomicUsize>,
}

impl Instance {
    async fn start() -> Self {
        async fn quick(_: &mut Tx, _: String) -> Result<(), BoxError> {
            Ok(())
        }
        async fn slow(_: &mut Tx, _: String) -> Result<(), BoxError> {
            sleep(SLOW_JOB).await;
            Ok(())
        }
        let inbox = Inbox::new(Store::new(), "billing").unwrap();
        let routes = Routes::new(())
            .on("quick", quick)
            .on("slow", slow)
            .on(Route::subject("limited").concurrency(1), slow);
        let consumer = Consumer::from_store(inbox.clone()).poll_interval(HOUR);
        tokio::spawn(consumer.concurrency(WORKERS).run_parallel(routes));
        Self::once_idle(inbox).await
    }

    async fn once_idle(inbox: Inbox<Store>) -> Self {
        sleep(SETTLING_TIME).await;
        let handovers = Arc::default();
        let instance = Self { inbox, handovers };
        instance.takes();
        instance
    }

    /// Enqueues a message, and commits as an application does through its driver.
    async fn enqueue(&self, id: &str, subject: &str) {
        let mut tx = self.inbox.store().begin().await.unwrap();
        self.inbox.enqueue(&mut tx, message(id, subject)).await.unwrap();
        self.inbox.store().commit(tx).await.unwrap();
    }

    /// Returns the consumer's response after a millisecond.
    async fn offer(&self, id: &str) -> Response {
        let (handovers, notifications) = (
            Arc::clone(&self.handovers),
            Arc::clone(&self.inbox.store().notifications),
        );
        let notify_all = move || {
            handovers.fetch_add(1, Ordering::Relaxed);
            notifications.notify_waiters();
        };
        let (offer, mut response) = Offer::new(MessageId::new(id).unwrap(), Arc::new(notify_all));
        self.inbox.store().offers.get().unwrap().put(offer);
        sleep(MILLISECOND).await;
        match response.try_recv() {
            Ok(()) => Response::Accepted,
            Err(TryRecvError::Closed) => Response::Declined,
            Err(TryRecvError::Empty) => Response::None,
        }
    }

    async fn enqueue_and_offer(&self, id: &str, subject: &str) -> Response {
        self.enqueue(id, subject).await;
        self.offer(id).await
    }

    /// Returns the size of each dequeue's result since the last call.
    fn takes(&self) -> Vec<usize> {
        self.inbox.store().takes.lock().unwrap().drain(..).collect()
    }

    fn handovers(&self) -> usize {
        self.handovers.load(Ordering::Relaxed)
    }
}

fn message(id: &str, subject: &str) -> NewMessage {
    NewMessage::new(id, "").unwrap().subject(subject)
}

#[tokio::test(start_paused = true)]
async fn offered_message_costs_one_dequeue() {
    let instance = Instance::start().await;
    for id in ["a", "b", "c"] {
        assert_eq!(instance.enqueue_and_offer(id, "quick").await, Response::Accepted);
        sleep(SETTLING_TIME).await;
        assert_eq!(instance.takes(), [1]);
    }
    assert_eq!(instance.handovers(), 0);
}

#[tokio::test(start_paused = true)]
async fn first_poll_waits_for_the_offer_of_a_slow_commit() {
    let instance = Instance::start().await;
    assert_eq!(instance.enqueue_and_offer("a", "quick").await, Response::Accepted);
    sleep(SETTLING_TIME / 2).await;
    instance.takes();

    let (inbox, store) = (&instance.inbox, instance.inbox.store());
    let mut tx = store.begin().await.unwrap();
    inbox.enqueue(&mut tx, message("b", "quick")).await.unwrap();
    sleep(7 * MILLISECOND).await;
    store.commit(tx).await.unwrap();
    assert_eq!(instance.offer("b").await, Response::Accepted);
    sleep(SETTLING_TIME).await;
    assert_eq!(instance.takes(), [1]);
}

#[tokio::test(start_paused = true)]
async fn first_poll_waits_briefly_for_a_missing_offer_and_not_at_all_in_a_burst() {
    let instance = Instance::start().await;
    assert_eq!(instance.enqueue_and_offer("a", "quick").await, Response::Accepted);
    sleep(SETTLING_TIME / 2).await;
    for (id, latency) in [("isolated", 11 * MILLISECOND), ("in a burst", 4 * MILLISECOND)] {
        instance.takes();
        instance.enqueue(id, "quick").await;
        sleep(latency).await;
        assert!(instance.takes().contains(&1), "{id}");
    }
}

#[tokio::test(start_paused = true)]
async fn early_polls_end_when_the_message_is_found_and_a_late_offer_costs_no_dequeue() {
    let instance = Instance::start().await;
    instance.enqueue("a", "quick").await;
    sleep(5 * MILLISECOND).await;
    assert_eq!(instance.takes(), [1, 0]);
    assert_eq!(instance.offer("a").await, Response::Accepted);
    sleep(HOUR / 2).await;
    assert_eq!(instance.takes(), [0; 0]);
}

#[tokio::test(start_paused = true)]
async fn early_polls_continue_for_an_open_transaction_after_another_message_is_found() {
    let instance = Instance::start().await;
    let (inbox, store) = (&instance.inbox, instance.inbox.store());
    let mut tx = store.begin().await.unwrap();
    inbox.enqueue(&mut tx, message("late", "quick")).await.unwrap();
    assert_eq!(instance.enqueue_and_offer("early", "quick").await, Response::Accepted);
    sleep(20 * MILLISECOND).await;
    store.commit(tx).await.unwrap();
    sleep(60 * MILLISECOND).await;
    assert_eq!(instance.takes().iter().sum::<usize>(), 2);
}

/// The tests' store implements only the public traits, and does not track a transaction's enqueues.
#[tokio::test(start_paused = true)]
async fn commit_on_a_third_party_store_wakes_the_consumer_only_after_an_enqueue() {
    let instance = Instance::start().await;
    let requests = instance.inbox.for_group("requests").unwrap();
    let processed = requests.process(MessageId::new("enqueues").unwrap(), async |tx| {
        let enqueued = instance.inbox.enqueue(tx, message("a", "quick")).await;
        sleep(Duration::from_secs(10)).await;
        instance.takes();
        enqueued
    });
    assert!(processed.await.unwrap().may_acknowledge());
    sleep(MILLISECOND).await;
    assert_eq!(instance.takes().first(), Some(&1));

    sleep(SETTLING_TIME).await;
    instance.takes();
    let processed = requests.process(MessageId::new("reads").unwrap(), async |_| Ok::<_, BoxError>(()));
    assert!(processed.await.unwrap().may_acknowledge());
    sleep(SETTLING_TIME).await;
    assert_eq!(instance.takes(), [0; 0]);
}

#[tokio::test(start_paused = true)]
async fn offer_is_declined_if_the_dequeue_returns_only_other_messages() {
    let instance = Instance::start().await;
    instance.enqueue("another", "quick").await;
    assert_eq!(instance.offer("rolled back").await, Response::Declined);
}

#[tokio::test(start_paused = true)]
async fn message_that_another_instance_took_needs_no_notification_and_is_found_if_it_comes_back() {
    let instance = Instance::start().await;
    let (inbox, store) = (&instance.inbox, instance.inbox.store());
    instance.enqueue("a", "quick").await;
    let taken = store.take(inbox.group(), 1, HOUR).await.unwrap();
    assert_eq!(instance.offer("a").await, Response::Accepted);

    instance.takes();
    let leases = [taken[0].message.lease()];
    let postponed = store
        .postpone_batch(inbox.group(), &leases, "no broker", 20 * MILLISECOND)
        .await;
    assert_eq!(postponed.unwrap(), [true]);
    sleep(SETTLING_TIME).await;
    assert!(instance.takes().contains(&1));
}

#[tokio::test(start_paused = true)]
async fn late_offer_of_a_message_that_the_consumer_returned_is_not_accepted() {
    let instance = Instance::start().await;
    instance.enqueue("a", "unknown").await;
    sleep(5 * MILLISECOND).await;
    assert!(instance.takes().contains(&1));
    assert_ne!(instance.offer("a").await, Response::Accepted);
}

#[tokio::test(start_paused = true)]
async fn busy_consumer_declines_and_leaves_its_message_to_others_before_it_prefetches() {
    let instance = Instance::start().await;
    for worker in 0..WORKERS {
        let response = instance.enqueue_and_offer(&worker.to_string(), "slow").await;
        assert_eq!(response, Response::Accepted);
    }
    sleep(2 * SETTLING_TIME).await;
    instance.takes();
    assert_eq!(instance.enqueue_and_offer("a", "quick").await, Response::Declined);
    instance.inbox.store().notifications.notify_waiters();
    sleep(SETTLING_TIME).await;
    assert_eq!(instance.takes(), [0; 0]);
    sleep(SETTLING_TIME).await;
    assert_eq!(instance.takes().first(), Some(&1));
}

#[tokio::test(start_paused = true)]
async fn message_that_waits_behind_older_ones_is_not_accepted() {
    let instance = Instance::start().await;
    for worker in 0..WORKERS {
        instance.enqueue(&worker.to_string(), "slow").await;
    }
    assert_ne!(instance.enqueue_and_offer("a", "quick").await, Response::Accepted);
}

#[tokio::test(start_paused = true)]
async fn consumer_with_a_route_at_its_concurrency_limit_declines() {
    let instance = Instance::start().await;
    assert_eq!(instance.enqueue_and_offer("a", "limited").await, Response::Accepted);
    assert_eq!(instance.enqueue_and_offer("b", "limited").await, Response::Declined);
}

#[tokio::test(start_paused = true)]
async fn offered_message_behind_its_ordering_key_runs_once_the_key_is_free() {
    let instance = Instance::start().await;
    let (inbox, store) = (&instance.inbox, instance.inbox.store());
    for id in ["first", "second"] {
        let mut keyed = message(id, "slow");
        keyed.ordering_key = Some("customer".to_owned());
        let mut tx = store.begin().await.unwrap();
        inbox.enqueue(&mut tx, keyed).await.unwrap();
        store.commit(tx).await.unwrap();
        assert_eq!(instance.offer(id).await, Response::Accepted);
    }
    assert_eq!(instance.takes(), [1, 0]);
    sleep(SLOW_JOB + MILLISECOND).await;
    assert!(instance.takes().contains(&1));
}

#[tokio::test(start_paused = true)]
async fn busy_consumer_starts_a_declined_message_as_soon_as_a_worker_is_free() {
    let instance = Instance::start().await;
    for worker in 0..WORKERS {
        instance.enqueue_and_offer(&worker.to_string(), "slow").await;
    }
    sleep(SLOW_JOB.saturating_sub(20 * MILLISECOND)).await;
    instance.takes();
    assert_eq!(instance.enqueue_and_offer("a", "quick").await, Response::Declined);
    sleep(20 * MILLISECOND).await;
    assert!(instance.takes().contains(&1));
}

#[tokio::test(start_paused = true)]
async fn consumer_in_an_outage_does_not_accept() {
    let instance = Instance::start().await;
    instance.enqueue("a", "quick").await;
    instance.inbox.store().set_down(true);
    assert_eq!(instance.offer("a").await, Response::Declined);
}

#[tokio::test(start_paused = true)]
async fn consumer_without_the_route_hands_the_message_over_once_and_lets_others_go_first() {
    let instance = Instance::start().await;
    assert_eq!(instance.enqueue_and_offer("a", "unknown").await, Response::Declined);
    instance.takes();
    sleep(45 * MILLISECOND).await;
    assert_eq!(instance.handovers(), 1);
    assert!(!instance.takes().contains(&1));
    sleep(HOUR / 2).await;
    assert!(instance.takes().contains(&1));
    assert_eq!(instance.handovers(), 1);
}

#[tokio::test(start_paused = true)]
async fn relay_without_its_broker_hands_its_message_over_and_declines_the_next() {
    let outbox = outbox_with(std::iter::empty()).await;
    tokio::spawn(outbox.relay(Scripted::new(|_, _| Answer::IsDown)).run());
    let instance = Instance::once_idle(outbox.inbox().clone()).await;
    let send = async |id| {
        let store = outbox.inbox().store();
        let mut tx = store.begin().await.unwrap();
        outbox.send(&mut tx, message(id, "orders")).await.unwrap();
        store.commit(tx).await.unwrap();
        instance.offer(id).await
    };
    assert_eq!(send("a").await, Response::Accepted);
    sleep(SETTLING_TIME).await;
    assert_eq!(instance.handovers(), 1);
    assert_eq!(send("b").await, Response::Declined);
}
