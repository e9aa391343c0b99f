//! Checks on any store that each of the [flaky orders](crate::flaky_orders) ends with exactly one outcome: the
//! handler's effect, the failure handler's effect, or a dead letter.

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::sync::Mutex;
use std::time::Duration;

use inbox::{
    BoxError, Consumer, EnqueueIn, Failed, Inbox, InboxStore, MemoryBroker, Message, NewMessage, Pending, PendingState,
    Routes, Transactions, Upkeep,
};
use inbox_test_support::Wait;

use crate::flaky_orders::{self, SUBJECTS, Shop, configure, effects_of, gamble, key_of};

const ORDERS: u32 = 140;
const WAIT: Wait = Wait::seconds(300).every_millis(50);

pub trait AnyStore: Transactions + Pending + Upkeep + EnqueueIn<<Self as InboxStore>::Tx> {}

impl<S: Transactions + Pending + Upkeep + EnqueueIn<<S as InboxStore>::Tx>> AnyStore for S {}

/// Processes orders from a broker that has each order twice, and then enqueued orders with two consumers.
pub async fn check<S: AnyStore>(store: S) {
    let inbox = Inbox::new(store, "delivered").unwrap();
    inbox.setup().await.unwrap();
    let broker = MemoryBroker::new();
    for order in 0..ORDERS {
        for _ in 0..2 {
            broker.publish(subject_of(order), &order.to_string(), order.to_string());
        }
    }
    let (drained, observed) = (broker.clone(), inbox.clone());
    let consumer = configure(Consumer::new(broker, inbox.clone()))
        .dead_letters_release_keys()
        .until(async move {
            drained.drained().await;
            idle(&observed).await;
        });
    consumer.run_parallel(routes(&inbox)).await.unwrap();
    assert_one_outcome_each(&inbox, ORDERS).await;

    let inbox = inbox.for_group("enqueued").unwrap();
    enqueue(&inbox, 0..ORDERS).await;
    let consume = || {
        let observed = inbox.clone();
        let consumer = configure(Consumer::from_store(inbox.clone()))
            .dead_letters_release_keys()
            .until(async move { idle(&observed).await });
        Box::pin(consumer.run_parallel(routes(&inbox)))
    };
    tokio::try_join!(consume(), consume()).unwrap();
    assert_one_outcome_each(&inbox, ORDERS).await;
}

/// Returns the shop's routes, each with a failure handler that also fails at random.
pub fn routes<S: AnyStore>(inbox: &Inbox<S>) -> Routes<S::Tx, Shop<S>> {
    flaky_orders::routes(inbox, |routes| routes.or_else(cancel::<S>))
}

async fn cancel<S: AnyStore>(
    tx: &mut S::Tx,
    failed: Failed<String>,
    shop: &Shop<S>,
    message: &Message,
) -> Result<(), BoxError> {
    // The age of an enqueued message comes from a timestamp that each store reads in its own way.
    let is_plausible = message.age() < Duration::from_secs(1800);
    let author = if is_plausible { "failure handler" } else { "wrong age" };
    shop.write(tx, &failed.payload, author).await?;
    gamble("failure handler", message)
}

const fn subject_of(order: u32) -> &'static str {
    SUBJECTS[order as usize % SUBJECTS.len()]
}

pub async fn enqueue<S: AnyStore>(inbox: &Inbox<S>, orders: Range<u32>) {
    let message = |order: u32| {
        let message = NewMessage::new(order.to_string(), order.to_string()).unwrap();
        message.subject(subject_of(order)).ordering_key(key_of(order))
    };
    let messages: Vec<_> = orders.map(message).collect();
    let mut tx = inbox.store().begin().await.unwrap();
    inbox.enqueue_batch(&mut tx, messages).await.unwrap();
    inbox.store().commit(tx).await.unwrap();
}

/// Waits until only dead letters remain.
pub async fn idle<S: AnyStore>(inbox: &Inbox<S>) {
    let is_idle = || async {
        inbox
            .count_pending()
            .await
            .is_ok_and(|counts| counts.waiting + counts.running == 0)
    };
    WAIT.eventually_in_task("all messages are finished", is_idle).await;
}

/// Checks the orders `0..orders`, and that each of the three outcomes has occurred.
pub async fn assert_one_outcome_each<S: AnyStore>(inbox: &Inbox<S>, orders: u32) {
    let mut outcomes: BTreeMap<u32, Vec<String>> = BTreeMap::new();
    let mut latest_of_key = HashMap::new();
    for effect in take_effects(inbox).await {
        let (order, author) = effect.split_once(' ').unwrap();
        let order = order.parse().unwrap();
        let earlier = latest_of_key.insert(key_of(order), order);
        assert!(earlier < Some(order), "order {order} took effect after {earlier:?}");
        outcomes.entry(order).or_default().push(author.into());
    }
    for dead in inbox.list_pending(PendingState::Dead, None, orders).await.unwrap() {
        assert!(!dead.error.contains("failure handler"), "{dead:?}");
        let order = dead.message.original_id.parse().unwrap();
        outcomes.entry(order).or_default().push("dead letter".into());
    }
    let mut totals: BTreeMap<&str, u32> = BTreeMap::new();
    for order in 0..orders {
        let found = outcomes.get(&order).map(Vec::as_slice);
        let Some([outcome]) = found else {
            panic!("order {order} has the outcomes {found:?}");
        };
        *totals.entry(outcome).or_default() += 1;
    }
    println!("{}, {}: {totals:?}", std::any::type_name::<S>(), inbox.group());
    assert!(
        totals.keys().eq(&["dead letter", "failure handler", "handler"]),
        "{totals:?}"
    );
}

/// Returns the committed effects. Those of one key are in the order of their commits.
async fn take_effects<S: AnyStore>(inbox: &Inbox<S>) -> Vec<String> {
    let (group, effects) = (effects_of(inbox), Mutex::new(Vec::new()));
    let observed = group.clone();
    let consumer = Consumer::from_store(group).until(async move { idle(&observed).await });
    let collect = async |_: &mut S::Tx, effect: &Message| {
        // A transaction can rerun, but each effect has its own id.
        let mut effects = effects.lock().unwrap();
        if effects.iter().all(|earlier: &Message| earlier.id != effect.id) {
            effects.push(effect.clone());
        }
        Ok::<(), BoxError>(())
    };
    consumer.batch(20).run(collect).await.unwrap();
    let effects = effects.into_inner().unwrap().into_iter();
    effects
        .map(|effect| String::from_utf8(effect.payload).unwrap())
        .collect()
}
