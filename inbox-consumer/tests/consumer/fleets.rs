//! Replicas that all get the wake-ups of one store. The clock is simulated.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use inbox_consumer::{Consumer, Route, Routes};
use inbox_core::{BoxError, Inbox, MessageId, NewMessage, Transactions};
use inbox_test_support::OneMessage;
use parking_lot::Mutex;
use tokio::task::AbortHandle;
use tokio::time::sleep;

use crate::outbox::{Answer, Scripted, outbox_with};
use crate::store::{Store, Tx};
use crate::takes::enqueue_elsewhere;

const MILLISECOND: Duration = Duration::from_millis(1);
const BOUND: Duration = Duration::from_millis(251);
const HOUR: Duration = Duration::from_secs(3_600);

struct Fleet {
    store: Store,
    replicas: Vec<Replica>,
    /// For each run of a handler, the position of its replica.
    starts: Arc<Mutex<Vec<usize>>>,
}

struct Replica {
    inbox: Inbox<Store>,
    task: AbortHandle,
}

impl Fleet {
    async fn start(size: usize, poll_interval: Duration) -> Self {
        let store = Store::new();
        let starts = Arc::<Mutex<Vec<usize>>>::default();
        let replica = |position| {
            let mut store = store.clone();
            store.time_per_message = Arc::default();
            let inbox = Inbox::new(store, "billing").unwrap();
            let starts = Arc::clone(&starts);
            let consumer = Consumer::from_store(inbox.clone()).poll_interval(poll_interval);
            let run = consumer.run(async move |_, message| {
                starts.lock().push(position);
                if message.payload.starts_with(b"slow") {
                    sleep(10 * BOUND).await;
                }
                Ok::<_, BoxError>(())
            });
            let task = tokio::spawn(run).abort_handle();
            Replica { inbox, task }
        };
        let replicas = (0..size).map(replica).collect();
        sleep(BOUND).await;
        Self {
            store,
            replicas,
            starts,
        }
    }

    /// Returns ten replicas that never poll, and the position of the one that has been winning.
    async fn with_winner() -> (Self, usize) {
        let fleet = Self::start(10, HOUR).await;
        fleet.send_steadily("first").await;
        let winner = fleet.starts().pop().unwrap();
        (fleet, winner)
    }

    /// Returns one replica that has just begun its longest pause.
    async fn with_loser(poll_interval: Duration) -> Self {
        let fleet = Self::start(1, poll_interval).await;
        for _ in 0..10 {
            sleep(BOUND).await;
            fleet.notify().await;
        }
        fleet
    }

    async fn notify(&self) {
        notify(&self.store).await;
    }

    /// Sends notifications without messages for 300 ms.
    async fn lose_races(&self) {
        for _ in 0..15 {
            self.notify().await;
            sleep(19 * MILLISECOND).await;
        }
    }

    async fn send(&self, id: &str) {
        enqueue_elsewhere(&self.store, id).await;
        self.notify().await;
    }

    /// Sends 100 messages in two seconds, each of which must start at once.
    async fn send_steadily(&self, prefix: &str) {
        self.starts();
        for number in 1..=100 {
            self.send(&format!("{prefix} {number}")).await;
            assert_eq!(self.starts.lock().len(), number);
            sleep(19 * MILLISECOND).await;
        }
    }

    /// Returns those since the last call.
    fn starts(&self) -> Vec<usize> {
        self.starts.lock().drain(..).collect()
    }

    /// Counts those since the last call.
    fn takes(&self) -> usize {
        self.store.takes.lock().unwrap().drain(..).count()
    }
}

#[tokio::test(start_paused = true)]
async fn ten_replicas_need_few_takes_per_message() {
    let (fleet, _) = Fleet::with_winner().await;
    fleet.takes();
    fleet.send_steadily("second").await;
    let takes = fleet.takes();
    assert!(takes <= 300, "{takes} takes");
}

#[tokio::test(start_paused = true)]
async fn ten_instances_that_enqueue_their_own_work_need_few_takes_per_message() {
    let (fleet, _) = Fleet::with_winner().await;
    fleet.takes();
    for (number, instance) in (0..100).zip(fleet.replicas.iter().cycle()) {
        let tx = begin_and_enqueue(&instance.inbox, message("own", number)).await;
        fleet.store.commit(tx).await.unwrap();
        fleet.notify().await;
        sleep(19 * MILLISECOND).await;
    }
    assert_eq!(fleet.starts().len(), 100);
    // Without the backoff, each notification alone would cost ten takes.
    let takes = fleet.takes();
    assert!(takes <= 700, "{takes} takes");
}

#[tokio::test(start_paused = true)]
async fn lost_race_costs_one_take_and_a_few_early_polls() {
    let fleet = Fleet::start(1, HOUR).await;
    fleet.takes();
    fleet.notify().await;
    sleep(200 * MILLISECOND).await;
    assert_eq!(fleet.takes(), 1);
    sleep(10 * BOUND).await;
    assert_eq!(fleet.takes(), 2);
}

/// The winner may not know the message's type, or be a relay without its broker.
#[tokio::test(start_paused = true)]
async fn loser_finds_a_message_that_the_winner_returns_without_a_wakeup() {
    for (delay, found_within) in [(20 * MILLISECOND, BOUND), (2 * BOUND, 4 * BOUND)] {
        let fleet = Fleet::start(1, HOUR).await;
        let winner = Inbox::new(fleet.store.clone(), "billing").unwrap();
        enqueue_elsewhere(&fleet.store, "returned").await;
        let taken = fleet.store.take(winner.group(), 1, HOUR).await.unwrap();
        fleet.notify().await;

        let leases = [taken[0].message.lease()];
        let postponed = fleet
            .store
            .postpone_batch(winner.group(), &leases, "no broker", delay)
            .await;
        assert_eq!(postponed.unwrap(), [true]);
        sleep(found_within).await;
        assert_eq!(fleet.starts(), [0], "{delay:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn loser_answers_within_the_bound_or_at_its_next_poll_and_then_at_once() {
    for poll_interval in [HOUR, 40 * MILLISECOND] {
        let fleet = Fleet::with_loser(poll_interval).await;
        fleet.send("late").await;
        sleep(poll_interval.min(249 * MILLISECOND)).await;
        assert_eq!(fleet.starts(), [0]);
        fleet.send_steadily("next").await;
    }
}

#[tokio::test(start_paused = true)]
async fn others_take_over_from_a_winner_that_is_busy_frozen_or_killed() {
    for fate in ["busy", "frozen", "killed"] {
        let (fleet, winner) = Fleet::with_winner().await;
        let Replica { inbox, task } = &fleet.replicas[winner];
        match fate {
            "busy" => {
                fleet.send("slow").await;
                assert_eq!(fleet.starts().len(), 1);
            }
            "frozen" => *inbox.store().time_per_message.lock().unwrap() = HOUR,
            _ => task.abort(),
        }
        sleep(5 * MILLISECOND).await;
        fleet.send("next").await;
        sleep(250 * MILLISECOND).await;
        assert_eq!(fleet.starts().len(), 1, "{fate}");
    }
}

#[tokio::test(start_paused = true)]
async fn burst_with_one_wakeup_spreads_over_all_replicas() {
    let (fleet, _) = Fleet::with_winner().await;
    for number in 0..1_000 {
        enqueue_elsewhere(&fleet.store, &format!("slow {number}")).await;
    }
    fleet.notify().await;
    sleep(250 * MILLISECOND).await;
    let working: HashSet<usize> = fleet.starts().into_iter().collect();
    assert_eq!(working.len(), 10);
}

#[tokio::test(start_paused = true)]
async fn loser_keeps_looking_for_its_own_message_whatever_wakeup_comes_next() {
    for next in ["none", "from the store", "from the process"] {
        let fleet = Fleet::with_loser(HOUR).await;
        let inbox = &fleet.replicas[0].inbox;
        let tx = begin_and_enqueue(inbox, message("own", 1)).await;
        match next {
            "from the store" => fleet.notify().await,
            "from the process" => inbox.wake_consumers(),
            _ => {}
        }
        sleep(20 * MILLISECOND).await;
        fleet.store.commit(tx).await.unwrap();
        sleep(30 * MILLISECOND).await;
        assert_eq!(fleet.starts(), [0], "{next}");
    }
}

#[tokio::test(start_paused = true)]
async fn loser_takes_its_own_message_within_the_bound_after_a_driver_commit() {
    let fleet = Fleet::with_loser(HOUR).await;
    let tx = begin_and_enqueue(&fleet.replicas[0].inbox, message("own", 1)).await;
    fleet.lose_races().await;
    fleet.store.commit(tx).await.unwrap();
    fleet.notify().await;
    sleep(249 * MILLISECOND).await;
    assert_eq!(fleet.starts(), [0]);
}

#[tokio::test(start_paused = true)]
async fn loser_takes_its_own_message_immediately_after_a_library_commit() {
    let fleet = Fleet::with_loser(HOUR).await;
    let inbox = &fleet.replicas[0].inbox;
    let processed = inbox.process(MessageId::new("request").unwrap(), async |tx| {
        let enqueued = inbox.enqueue(tx, message("own", 1)).await;
        fleet.lose_races().await;
        enqueued
    });
    assert!(processed.await.unwrap().may_acknowledge());
    sleep(MILLISECOND).await;
    assert_eq!(fleet.starts(), [0]);
}

#[tokio::test(start_paused = true)]
async fn wake_consumers_bypasses_the_backoff() {
    let fleet = Fleet::with_loser(HOUR).await;
    let inbox = &fleet.replicas[0].inbox;
    let tx = begin_and_enqueue(inbox, message("own", 1)).await;
    fleet.lose_races().await;
    fleet.store.commit(tx).await.unwrap();
    inbox.wake_consumers();
    sleep(MILLISECOND).await;
    assert_eq!(fleet.starts(), [0]);
}

async fn begin_and_enqueue(inbox: &Inbox<Store>, message: NewMessage) -> Tx {
    let mut tx = inbox.store().begin().await.unwrap();
    inbox.enqueue(&mut tx, message).await.unwrap();
    tx
}

async fn notify(store: &Store) {
    store.notifications.notify_waiters();
    sleep(MILLISECOND).await;
}

/// Enqueues as another process does. Returns whether the consumer takes a message at once.
async fn is_taken_at_once(inbox: &Inbox<Store>, message: NewMessage) -> bool {
    let store = inbox.store();
    let elsewhere = Inbox::new(store.clone(), inbox.group().as_str()).unwrap();
    let mut tx = store.begin().await.unwrap();
    elsewhere.enqueue(&mut tx, message).await.unwrap();
    store.commit(tx).await.unwrap();
    store.takes.lock().unwrap().clear();
    notify(store).await;
    let is_taken = store.takes.lock().unwrap().iter().any(|messages| *messages > 0);
    sleep(9 * MILLISECOND).await;
    is_taken
}

fn message(subject: &str, number: u32) -> NewMessage {
    NewMessage::new(number.to_string(), "").unwrap().subject(subject)
}

async fn start_with_routes(poll_interval: Duration) -> Inbox<Store> {
    async fn slow(_: &mut Tx, _: String) -> Result<(), BoxError> {
        sleep(10 * BOUND).await;
        Ok(())
    }
    let inbox = Inbox::new(Store::new(), "billing").unwrap();
    let routes = Routes::new(())
        .on(Route::subject("capped").concurrency(1), slow)
        .on("free", slow);
    let consumer = Consumer::from_store(inbox.clone()).poll_interval(poll_interval);
    tokio::spawn(consumer.concurrency(4).run_parallel(routes));
    sleep(BOUND).await;
    inbox
}

/// After lost races and a message with this subject, the consumer must leave the next message to others.
async fn assert_gives_way_only_to_rivals(inbox: &Inbox<Store>, subject: &str, lost_races: u32) {
    for _ in 0..lost_races {
        notify(inbox.store()).await;
        sleep(BOUND).await;
    }
    assert!(is_taken_at_once(inbox, message(subject, 1)).await, "{subject}");
    let is_taken = is_taken_at_once(inbox, message("free", 2)).await;
    assert_eq!(is_taken, lost_races == 0, "{subject}");
}

#[tokio::test(start_paused = true)]
async fn winner_that_cannot_run_messages_gives_way_unless_it_is_alone() {
    for subject in ["capped", "unknown"] {
        for lost_races in [0, 2] {
            let inbox = start_with_routes(HOUR).await;
            assert_gives_way_only_to_rivals(&inbox, subject, lost_races).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn late_notifications_for_its_own_messages_do_not_make_a_single_instance_give_way() {
    let poll_interval = Duration::from_secs(10);
    for subject in ["capped", "unknown"] {
        let inbox = start_with_routes(poll_interval).await;
        // An early poll takes each message, so the takes after the notifications are empty.
        for number in [10, 11] {
            let tx = begin_and_enqueue(&inbox, message("free", number)).await;
            inbox.store().commit(tx).await.unwrap();
        }
        for _ in 0..2 {
            sleep(20 * MILLISECOND).await;
            notify(inbox.store()).await;
        }
        sleep(2 * poll_interval).await;
        assert_gives_way_only_to_rivals(&inbox, subject, 0).await;
    }
}

#[tokio::test(start_paused = true)]
async fn instance_that_cannot_run_one_message_does_not_delay_its_own_messages_for_other_routes() {
    for subject in ["capped", "unknown"] {
        let inbox = start_with_routes(HOUR).await;
        let store = inbox.store();
        for _ in 0..2 {
            notify(store).await;
            sleep(BOUND).await;
        }
        let tx = begin_and_enqueue(&inbox, message("free", 1)).await;
        sleep(60 * MILLISECOND).await;
        assert!(is_taken_at_once(&inbox, message(subject, 2)).await, "{subject}");

        store.commit(tx).await.unwrap();
        store.takes.lock().unwrap().clear();
        notify(store).await;
        assert_eq!(store.takes.lock().unwrap().first(), Some(&1), "{subject}");
    }
}

#[tokio::test(start_paused = true)]
async fn relay_without_its_broker_gives_way_unless_it_is_alone() {
    for lost_races in [0, 2] {
        let outbox = outbox_with(std::iter::empty()).await;
        tokio::spawn(outbox.relay(Scripted::new(|_, _| Answer::IsDown)).run());
        sleep(BOUND).await;
        assert_gives_way_only_to_rivals(outbox.inbox(), "orders", lost_races).await;
    }
}

#[tokio::test(start_paused = true)]
async fn messages_behind_a_running_key_do_not_delay_other_keys() {
    let inbox = start_with_routes(HOUR).await;
    for number in 0..20 {
        let is_taken = is_taken_at_once(&inbox, message("free", number).ordering_key("busy")).await;
        assert_eq!(is_taken, number == 0);
    }
    assert!(is_taken_at_once(&inbox, message("free", 20).ordering_key("other")).await);
}
