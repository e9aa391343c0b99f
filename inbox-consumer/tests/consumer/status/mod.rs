//! The status is a state: it changes once when an outage begins, and once when it ends.

pub(crate) mod line;

use std::time::Duration;

use futures_util::future::join_all;
use inbox_consumer::{Consumer, LiveStatus, MemoryBroker, Outbox, Status};
use inbox_core::{BoxError, Inbox, MemoryInbox, Message, MessageId, NewMessage};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use self::line::{Line, Outage};
use crate::outbox::{Answer, Scripted, event, outbox_with};
use crate::store::{Effects, Setup, Store, Tx, handle};

const SECOND: Duration = Duration::from_secs(1);

/// Returns each new status, with its time.
async fn changes(status: &LiveStatus, duration: Duration) -> Vec<(Status, Duration)> {
    let (started, mut changes) = (Instant::now(), vec![(status.get(), Duration::ZERO)]);
    while started.elapsed() < duration {
        sleep(SECOND / 20).await;
        if changes.last().unwrap().0 != status.get() {
            changes.push((status.get(), started.elapsed()));
        }
    }
    changes
}

/// One part in each role. They end with this value.
struct Roles {
    store: Line<MemoryInbox<Effects>>,
    busy_broker: Line<MemoryBroker>,
    idle_broker: Line<MemoryBroker>,
    /// With the status that each has at first.
    parts: Vec<(&'static str, Status, LiveStatus)>,
    _tasks: JoinSet<()>,
}

impl Roles {
    async fn start() -> Self {
        let store = Line::to(MemoryInbox::with_state(Effects::new()));
        let (busy_broker, idle_broker) = (Line::to(MemoryBroker::new()), Line::to(MemoryBroker::new()));
        let inbox = |group| Inbox::new(store.clone(), group).unwrap();
        let idle = |group| Consumer::new(idle_broker.clone(), inbox(group));
        inbox("paused").pause().await.unwrap();
        let (mut parts, mut tasks) = (Vec::new(), JoinSet::new());
        for (role, usual, consumer) in [
            (
                "active",
                Status::Working,
                Consumer::new(busy_broker.clone(), inbox("active")),
            ),
            ("idle", Status::Working, idle("idle").poll_interval(3_600 * SECOND)),
            ("elected", Status::Working, idle("ordered").in_order_of_keys()),
            ("standby", Status::StandingBy, idle("ordered").in_order_of_keys()),
            ("paused", Status::Paused, idle("paused")),
        ] {
            parts.push((role, usual, consumer.status()));
            tasks.spawn(async { panic!("{:?}", consumer.run(handle).await) });
            sleep(SECOND / 3).await;
        }
        let relay = Outbox::new(&inbox("sender")).unwrap().relay(busy_broker.clone());
        parts.push(("relay", Status::Working, relay.status()));
        tasks.spawn(async { panic!("{:?}", relay.run().await) });

        let (orders, sender) = (
            busy_broker.server.clone(),
            Inbox::new(store.server.clone(), "sender").unwrap(),
        );
        tasks.spawn(async move {
            let outbox = Outbox::new(&sender).unwrap();
            for id in (0..1_000).map(|n| n.to_string()) {
                orders.publish("orders", &id, "");
                let send = async |tx: &mut Tx| outbox.send(tx, NewMessage::new(&id, "")?.subject("events")).await;
                let _ = sender.process(MessageId::new(&id).unwrap(), send).await.unwrap();
                sleep(SECOND).await;
            }
        });
        sleep(SECOND).await;
        Self {
            store,
            busy_broker,
            idle_broker,
            parts,
            _tasks: tasks,
        }
    }

    fn set(&self, down: Status, outage: Option<Outage>) {
        if down == Status::StoreUnavailable {
            self.store.set(outage);
        } else {
            self.busy_broker.set(outage);
            self.idle_broker.set(outage);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn each_role_changes_its_status_once_in_each_direction_in_each_outage() {
    let mut wrong = Vec::new();
    for down in [Status::StoreUnavailable, Status::BrokerUnavailable] {
        for outage in [Outage::Refused, Outage::Frozen, Outage::Restarted] {
            // The end meets the time limits and pauses of the requests in different phases.
            for length in [11_000, 19_300, 34_600].map(Duration::from_millis) {
                let roles = Roles::start().await;
                let fail = async {
                    roles.set(down, Some(outage));
                    sleep(length).await;
                    roles.set(down, None);
                };
                let watch = |(.., status): &(_, _, LiveStatus)| {
                    let status = status.clone();
                    async move { changes(&status, length + 20 * SECOND).await }
                };
                let (seen, ()) = tokio::join!(join_all(roles.parts.iter().map(watch)), fail);
                for ((role, usual, _), mut seen) in roles.parts.iter().zip(seen) {
                    // Either ordered consumer may win the next election.
                    for (status, _) in seen.iter_mut().skip(1) {
                        if ["elected", "standby"].contains(role) && status.is_ready() {
                            *status = *usual;
                        }
                    }
                    seen.dedup_by_key(|(status, _)| *status);
                    let is_right = matches!(seen[..], [(first, _), (second, fell), (third, rose)]
                        if [first, second, third] == [*usual, down, *usual]
                            && fell < 10 * SECOND
                            && (length..length + 15 * SECOND).contains(&rose));
                    if !is_right {
                        wrong.push(format!("{role}, {down:?}, {outage:?} for {length:?}: {seen:?}"));
                    }
                }
            }
        }
    }
    assert!(wrong.is_empty(), "{} cases:\n{}", wrong.len(), wrong.join("\n"));
}

#[tokio::test(start_paused = true)]
async fn store_without_pending_messages_is_watched_too() {
    let setup = Setup::with(Store::without_pending());
    let consumer = setup.consumer().until(std::future::pending());
    let (status, _running) = (consumer.status(), tokio::spawn(consumer.run(handle)));
    for (is_down, expected) in [
        (false, Status::Working),
        (true, Status::StoreUnavailable),
        (false, Status::Working),
    ] {
        setup.store().set_down(is_down);
        sleep(10 * SECOND).await;
        assert_eq!(status.get(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn consumer_without_room_for_messages_notices_its_broker() {
    let setup = Setup::new();
    setup.publish(["a", "b", "c", "d"]);
    let consumer = setup.consumer();
    let slow = async |_: &mut Tx, _: &Message| {
        sleep(50 * SECOND).await;
        Ok::<_, BoxError>(())
    };
    let (status, _running) = (consumer.status(), tokio::spawn(consumer.run(slow)));
    for (is_up, expected) in [
        (true, Status::Working),
        (false, Status::BrokerUnavailable),
        (true, Status::Working),
    ] {
        setup.broker.set_available(is_up);
        sleep(10 * SECOND).await;
        assert_eq!(status.get(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn standby_stays_ready_while_it_takes_over() {
    let (inbox, broker) = (Setup::new().inbox, Line::to(MemoryBroker::new()));
    let ordered = || Consumer::new(broker.clone(), inbox.clone()).in_order_of_keys();
    let _first = tokio::spawn(ordered().until(sleep(3 * SECOND)).run(handle));
    sleep(SECOND).await;
    let second = ordered();
    let (status, _running) = (second.status(), tokio::spawn(second.run(handle)));
    sleep(SECOND).await;
    let seen: Vec<_> = changes(&status, 5 * SECOND).await.iter().map(|seen| seen.0).collect();
    assert_eq!(seen, [Status::StandingBy, Status::Working]);
}

#[tokio::test(start_paused = true)]
async fn relay_is_down_for_as_long_as_one_of_its_destinations_is() {
    let good = (0..200).map(|n| event(n.to_string()).delay(n * SECOND / 3));
    let outbox = outbox_with(good.chain([event("stuck").subject("broken")])).await;
    let end = Instant::now() + 40 * SECOND;
    let relay = outbox.relay(Scripted::new(move |message, _| match &*message.subject {
        "broken" if Instant::now() < end => Answer::IsDown,
        _ => Answer::Confirms,
    }));
    let (status, _running) = (relay.status(), tokio::spawn(relay.run()));
    sleep(SECOND).await;
    let seen: Vec<_> = changes(&status, 60 * SECOND).await.iter().map(|seen| seen.0).collect();
    assert_eq!(seen, [Status::BrokerUnavailable, Status::Working]);
}
