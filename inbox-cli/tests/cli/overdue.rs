//! `inbox check` finds work that nobody does.

use std::time::{Duration, SystemTime};

use inbox::for_consumers::queue::{Lane, Owner};
use inbox::for_consumers::state::{GroupState, LimitRow};
use inbox::sqlite::rusqlite::Connection;
use inbox::{ConsumerGroup, PendingMessage, PendingState, Timer, to_ticks};

use crate::on_each_store;
use crate::store::{Store, dead, failed};

on_each_store! { late_timer_is_reported_unless_it_is_paused }

/// Returns the problems of a successful check that are about overdue work.
fn overdue(store: &Store, options: &str) -> Vec<String> {
    let result = store
        .shell(&format!("check --json --timeout 5m {options}"))
        .json()
        .remove(0);
    assert_eq!(result["healthy"], true);
    let findings = result["findings"].as_array().unwrap().iter();
    let problems = findings.map(|finding| finding["problem"].as_str().unwrap());
    let overdue = problems.filter(|problem| problem.contains("overdue"));
    overdue
        .map(|problem| problem.split(" has been due").next().unwrap().into())
        .collect()
}

fn waiting(id: &str, error: &str) -> PendingMessage {
    failed(id, PendingState::Waiting, error)
}

/// Makes the rows of a SQLite store that meet a condition due so many minutes ago.
fn make_late(store: &Store, minutes: u32, condition: &str) {
    let time = format!("(unixepoch() - {minutes} * 60) * 1000");
    update(store, &format!("available_at = {time} WHERE {condition}"));
}

fn update(store: &Store, change: &str) {
    let database = Connection::open(store.path("inbox.db")).unwrap();
    let changed = database.execute(&format!("UPDATE {}_pending SET {change}", store.table), []);
    assert!(changed.unwrap() > 0);
}

fn late_timer_is_reported_unless_it_is_paused(store: &Store) {
    let timer = |name: &str, minutes| {
        let timer = Timer::new(name, "").unwrap().id(name);
        timer.at(SystemTime::now() - Duration::from_mins(minutes))
    };
    store.set_timers("billing", vec![timer("recent", 30), timer("late", 61)]);
    let expected = ["the group billing has overdue work: the timer or schedule late"];
    assert_eq!(overdue(store, ""), expected);
    store.shell("timers pause --group billing").success();
    assert!(overdue(store, "").is_empty());
}

#[test]
fn each_group_with_overdue_work_is_reported_unless_it_is_paused() {
    let store = Store::sqlite();
    store.park("billing", vec![waiting("interrupted", "")]);
    update(&store, "state = 'running'");
    store.park("billing-outbox", vec![waiting("event", ""), waiting("next", "")]);
    store.set_timers("billing-outbox", vec![Timer::new("remind", "").unwrap().id("1")]);
    make_late(&store, 30, "true");
    assert_eq!(store.shell("check --timeout 5m").success(), "healthy\n");

    make_late(&store, 61, "true");
    let expected = [
        "the group billing has overdue work: the message interrupted",
        "the group billing-outbox has overdue work: the message event",
        "the group billing-outbox has overdue work: the timer or schedule remind",
    ];
    assert_eq!(overdue(&store, ""), expected);
    assert_eq!(overdue(&store, "--group billing-outbox"), expected[1..]);
    store.shell("pause --group billing-outbox").success();
    assert_eq!(overdue(&store, ""), expected[..1]);
}

#[test]
fn message_behind_a_key_or_a_limit_is_not_overdue() {
    let store = Store::sqlite();
    let with_key = |key: &str, mut message: PendingMessage| {
        message.ordering_key = Some(key.into());
        message.blocks_key = message.state == PendingState::Dead;
        message
    };
    let (mut limited, mut lane) = (waiting("limited", ""), Lane::default());
    lane.owner = Owner::route("mails");
    limited.lane = lane.to_string();
    limited.message.attempt = 0;
    let messages = vec![
        with_key("a", waiting("retry", "no answer")),
        with_key("a", waiting("behind-retry", "")),
        with_key("b", dead("blocker", "no amount")),
        with_key("b", waiting("behind-blocker", "")),
        limited,
        dead("discarded", "no amount"),
    ];
    store.park("billing", messages);
    store.shell("discard discarded").success();
    store.set_timers("billing", vec![Timer::new("done", "").unwrap().id("1")]);
    update(&store, "origin = 'fired' WHERE message_id = 'done'");
    make_late(&store, 61, "message_id NOT IN ('retry', 'blocker')");
    assert!(overdue(&store, "").is_empty());

    store.shell("discard blocker").success();
    let expected = ["the group billing has overdue work: the message behind-blocker"];
    assert_eq!(overdue(&store, ""), expected);

    use_limit_of_consumer(&store, SystemTime::now());
    assert!(overdue(&store, "").is_empty());
    use_limit_of_consumer(&store, SystemTime::now() - Duration::from_hours(7 * 24));
    assert_eq!(overdue(&store, ""), expected);
}

fn use_limit_of_consumer(store: &Store, time: SystemTime) {
    let group = ConsumerGroup::new("billing").unwrap();
    let id = LimitRow::id("the consumer").unwrap();
    let limit = LimitRow {
        drawn_at: to_ticks(time, Duration::from_micros(1)),
        ..LimitRow::default()
    };
    store.with_checkpoints(async |table| {
        let state = GroupState::in_table(table, &group);
        let old = state.read_key::<LimitRow>(&id).await.unwrap();
        assert!(state.write(&old.with_key(&id), Some(&limit)).await.unwrap());
    });
}

#[test]
fn message_without_a_destination_is_reported_with_its_error() {
    let store = Store::sqlite();
    let (mut event, mut lane) = (waiting("event", "there is no such topic"), Lane::default());
    (lane.owner, lane.tenant) = (Owner::Destination, Lane::tenant_of("receipts"));
    event.lane = lane.to_string();
    store.park("billing-outbox", vec![event]);
    make_late(&store, 61, "true");
    let text = store.shell("check").success();
    assert!(
        text.contains("wait for their destination: there is no such topic"),
        "{text}"
    );
    assert!(!text.contains("overdue"), "{text}");
}
