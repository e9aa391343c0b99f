//! A message that reuses an id must not run twice because a purge has deleted the first message's record.

use std::sync::atomic::Ordering;
use std::time::Duration;

use inbox_consumer::{Consumer, MemoryBroker};
use inbox_core::{BoxError, ErrorKind, Fingerprint, MessageId, PendingChange, PendingFilter, PendingState};
use inbox_test_support::Random;
use tokio::time::{sleep, timeout};

use crate::store::{Commit, Setup, Store, handle};

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
const RETENTION: Duration = Duration::from_secs(7 * 24 * 60 * 60);

fn remote() -> Setup {
    let mut store = Store::with_checkpoints();
    store.latency = Some(Duration::from_millis(4));
    Setup {
        broker: MemoryBroker::with_ack_deadline(Duration::from_secs(1)),
        ..Setup::with(store)
    }
}

async fn deliver(setup: &Setup, id: &str, payload: &str) {
    setup.broker.publish("orders", id, payload);
    setup.consumer().run(handle).await.unwrap();
}

async fn purge_after(setup: &Setup, days: u32) -> u64 {
    setup.store().memory.advance_clock(days * DAY);
    setup.operator().purge(RETENTION).await.unwrap()
}

async fn retry_all_confirmed(setup: &Setup) {
    for dead in setup.inbox.list_pending(PendingState::Dead, None, 99).await.unwrap() {
        setup.retry_confirmed(dead.message.id).await;
    }
    setup.consumer().run(handle).await.unwrap();
}

fn lookups(setup: &Setup) -> u32 {
    setup.store().lookups.swap(0, Ordering::Relaxed)
}

#[tokio::test(start_paused = true)]
async fn first_record_outlasts_the_duplicates_of_the_second_message_without_a_lookup() {
    let setup = remote();
    deliver(&setup, "17", "first").await;
    assert_eq!(purge_after(&setup, 6).await, 0);
    deliver(&setup, "17", "second").await;
    retry_all_confirmed(&setup).await;

    assert_eq!(purge_after(&setup, 6).await, 0);
    deliver(&setup, "17", "second").await;
    assert_eq!(setup.store().effects(), ["first", "second"]);
    assert_eq!((setup.pending().await.dead, lookups(&setup)), (0, 0));
    assert_eq!(purge_after(&setup, 8).await, 2);
}

#[tokio::test(start_paused = true)]
async fn purge_at_any_moment_lets_the_second_message_run_once() {
    let mut dead_letters = Vec::new();
    for millis in 0..60 {
        let setup = remote();
        deliver(&setup, "17", "first").await;
        setup.store().memory.advance_clock(8 * DAY);
        let purge = async {
            sleep(Duration::from_millis(millis)).await;
            purge_after(&setup, 0).await
        };
        tokio::join!(deliver(&setup, "17", "second"), purge);
        dead_letters.push(setup.pending().await.dead);

        deliver(&setup, "17", "second").await;
        retry_all_confirmed(&setup).await;
        assert_eq!(setup.store().effects(), ["first", "second"], "{millis} ms");
    }
    // The purge came before the first claim, after the redating, and at every step between them.
    assert_eq!((dead_letters[0], dead_letters[59]), (0, 1));
}

#[tokio::test(start_paused = true)]
async fn collision_of_an_earlier_version_is_looked_up_for_one_retention_period() {
    let setup = remote();
    let id = MessageId::new("17").unwrap();
    let collision_id = MessageId::from_parts([id.to_string(), Fingerprint::of("second").to_string()]).unwrap();
    // Version 0.1 leaves these records if an operator retries the second message.
    for delivery in [id.with_payload("first"), collision_id.with_payload("second")] {
        let outcome = setup.inbox.process(delivery, async |_| Ok::<_, BoxError>(())).await;
        assert!(outcome.unwrap().may_acknowledge());
        setup.store().memory.advance_clock(3 * DAY);
    }
    deliver(&setup, "18", "upgraded").await;
    assert_eq!(purge_after(&setup, 2).await, 1);
    deliver(&setup, "17", "second").await;
    assert_eq!(setup.store().effects(), ["upgraded"]);

    // The lookups also end in a consumer that keeps running.
    setup
        .store()
        .memory
        .advance_clock((5 * DAY).saturating_sub(Duration::from_secs(60)));
    let history = async {
        for (id, looks_up) in [("19", true), ("20", false)] {
            lookups(&setup);
            setup.publish([id]);
            sleep(Duration::from_secs(61)).await;
            assert_eq!(lookups(&setup) > 0, looks_up);
        }
    };
    tokio::select! {
        ended = Consumer::new(setup.broker.clone(), setup.inbox.clone()).run(handle) => panic!("{ended:?}"),
        () = history => assert_eq!(setup.store().effects(), ["upgraded", "19", "20"]),
    }
}

/// An event whose id other events use too.
struct Event {
    id: String,
    day: u32,
    /// Whether each of its duplicates has a new timestamp.
    is_restamped: bool,
    /// How often an operator has confirmed a retry although the event had its effect.
    confirmed_repeats: usize,
}

struct Simulation {
    setup: Setup,
    random: Random,
    events: Vec<Event>,
}

impl Simulation {
    /// Publishes new events, and duplicates of those that are younger than the retention period.
    fn produce(&mut self, day: u32) {
        for _ in 0..self.random.below(4) {
            self.events.push(Event {
                id: self.random.below(12).to_string(),
                day,
                is_restamped: self.random.below(4) == 0,
                confirmed_repeats: 0,
            });
        }
        for (number, event) in self.events.iter().enumerate().filter(|(_, event)| day - event.day < 7) {
            let copies = u32::from(event.day == day) + self.random.below(5) / 3;
            let stamp = if event.is_restamped { day } else { 0 };
            for _ in 0..copies {
                self.setup
                    .broker
                    .publish("orders", &event.id, format!("{number} {stamp}"));
            }
        }
    }

    /// Runs two consumers, of which one crashes, while a purge deletes old records and commits fail.
    async fn consume(&self) {
        let Self { setup, random, .. } = self;
        let faults = [
            Commit::IsUnknown,
            Commit::Fails(ErrorKind::Unavailable),
            Commit::Succeeds,
        ];
        setup
            .store()
            .next_commits([faults[random.below(3) as usize], Commit::Succeeds]);
        let run = || Box::pin(setup.consumer().batch(1 << random.below(3)).run(handle));
        let purge = async {
            sleep(random.millis(60)).await;
            purge_after(setup, 0).await
        };
        let (_, survivor, _) = tokio::join!(timeout(random.millis(100), run()), run(), purge);
        survivor.unwrap();
    }

    /// Retries everything without a confirmation, and then confirms some retries. The operator checks the effects
    /// correctly, but confirms a repeat now and then.
    async fn operate(&mut self, is_last: bool) {
        let operator = self.setup.operator();
        let all = operator
            .select(&PendingFilter::new().state(PendingState::Dead))
            .await
            .unwrap();
        operator.apply(PendingChange::Retry, &all, |_| ()).await.unwrap();
        let mut done = self.effects();
        for id in all.ids() {
            let dead = operator.find_pending(id).await.unwrap().unwrap();
            let number = number_in(std::str::from_utf8(&dead.message.payload).unwrap());
            let (event, is_done) = (&mut self.events[number], done.contains(&number));
            assert!(
                event.is_restamped || !is_done,
                "event {number} has run and is a dead letter"
            );
            if !is_last && self.random.below(3) > 0 {
                continue;
            }
            if is_done && self.random.below(2) == 0 {
                assert!(operator.discard(id).await.unwrap());
            } else {
                event.confirmed_repeats += usize::from(is_done);
                self.setup.retry_confirmed(id).await;
                done.push(number);
            }
        }
    }

    /// Returns the number of the event behind each effect.
    fn effects(&self) -> Vec<usize> {
        self.setup
            .store()
            .effects()
            .iter()
            .map(|payload| number_in(payload))
            .collect()
    }
}

fn number_in(payload: &str) -> usize {
    payload.split_once(' ').unwrap().0.parse().unwrap()
}

#[tokio::test(start_paused = true)]
async fn reused_ids_duplicates_purges_and_retries_lose_nothing_and_repeat_only_what_was_confirmed() {
    for seed in 0..12 {
        let mut simulation = Simulation {
            setup: remote(),
            random: Random::new(seed),
            events: Vec::new(),
        };
        for day in 0..30 {
            simulation.produce(day);
            simulation.consume().await;
            simulation.operate(day == 29).await;
            simulation.setup.store().memory.advance_clock(DAY);
        }
        simulation.setup.consumer().run(handle).await.unwrap();

        let effects = simulation.effects();
        for (number, event) in simulation.events.iter().enumerate() {
            let count = effects.iter().filter(|effect| **effect == number).count();
            assert_eq!(count, 1 + event.confirmed_repeats, "seed {seed}, event {number}");
        }
        assert_eq!(lookups(&simulation.setup), 0);
    }
}
