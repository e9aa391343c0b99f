//! Reads the timers, schedules and rate limits that `write_timers.rs` has stored, and continues them. The tests of each store
//! run this on their fixture.

use std::time::{Duration, SystemTime};

use inbox_core::operators::TimerRequest;
use inbox_core::{Cancellation, Inbox, Message, MessageId, NewMessage, Pending, PendingState, Transactions, Upkeep};

use crate::timers::{self, Calls, LIMITED, LIMITS, LONG, PAYLOAD, SCHEDULES, SECOND, TIMERS, consume, future, past};

/// `store` contains the migrated fixture.
pub(crate) async fn open_whole_and_continue<S: Transactions + Pending + Upkeep + Clone>(store: S) {
    let inbox = |group| Inbox::new(store.clone(), group).unwrap();
    let all = async {
        timers_fire_and_can_be_cancelled(&inbox(TIMERS)).await;
        schedules_continue_with_their_next_time(&inbox(SCHEDULES)).await;
        backlog_runs_and_the_hold_lasts(&inbox(LIMITS)).await;
    };
    let patience = Duration::from_secs(300);
    tokio::time::timeout(patience, Box::pin(all)).await.unwrap();
}

fn id(text: &str) -> MessageId {
    MessageId::new(text).unwrap()
}

fn sorted_ids(messages: &[Message]) -> Vec<&str> {
    let mut ids: Vec<&str> = messages.iter().map(|message| message.original_id.as_str()).collect();
    ids.sort_unstable();
    ids
}

async fn timers_fire_and_can_be_cancelled<S: Transactions + Pending>(inbox: &Inbox<S>) {
    let find = async |name| inbox.find_timer(name).await.unwrap();
    assert_eq!(inbox.timers(10, 10).await.unwrap().len(), 5);
    assert_eq!(find("due").await.unwrap().next, past());
    assert_eq!(find("later").await.unwrap().next, future());
    assert_eq!(find("run").await.unwrap().request, Some(TimerRequest::Run));
    assert_eq!(find("cancel").await.unwrap().request, Some(TimerRequest::Cancel));

    // This timer has fired, so the cancel must follow its slot to the message.
    let poison = inbox.find_pending(id("poison-id")).await.unwrap().unwrap();
    assert_eq!(poison.state, PendingState::Dead);
    assert_eq!(poison.ordering_key.as_deref(), Some("poison"));
    let delayed_for = find("delayed").await.unwrap().next.duration_since(poison.created_at);
    assert!((LONG..LONG + 60 * SECOND).contains(&delayed_for.unwrap()));
    let mut tx = inbox.store().begin().await.unwrap();
    for (name, expected) in [
        ("poison", Cancellation::Interrupted),
        ("delayed", Cancellation::Cancelled),
    ] {
        let answer = inbox.cancel_timer(&mut tx, name).await.unwrap();
        assert_eq!(answer, expected, "{name}");
    }
    inbox.store().commit(tx).await.unwrap();
    assert!(inbox.find_pending(id("poison-id")).await.unwrap().is_none());

    let calls = Calls::default();
    let is_done = async || calls.of("remind").len() >= 2 && find("cancel").await.is_none();
    consume(inbox, timers::timer_routes(&calls), is_done).await;
    let fired = calls.of("remind");
    assert_eq!(sorted_ids(&fired), ["due-id", "run-id"]);
    for message in &fired {
        assert_eq!(message.payload, PAYLOAD);
        assert_eq!(message.headers.get("Shop"), Some("Zürich"));
        assert_eq!(message.due_at() == Some(past()), message.original_id == "due-id");
    }
    assert_eq!(find("later").await.unwrap().next, future());
}

async fn schedules_continue_with_their_next_time<S: Transactions + Pending + Upkeep>(inbox: &Inbox<S>) {
    let find = async |name| inbox.find_timer(name).await.unwrap().unwrap();
    let (tick, leap_day) = (find("tick").await, find("leap-day").await);
    assert_eq!(tick.schedule.as_deref(), Some("every 1s"));

    let calls = Calls::default();
    let times = || -> Vec<SystemTime> {
        let times = calls.of("tick").into_iter().map(|run| run.due_at().unwrap());
        times.filter(|time| *time >= tick.next).collect()
    };
    consume(inbox, timers::schedule_routes(&calls), async || times().len() >= 3).await;
    assert_eq!(times()[..3], [0, 1, 2].map(|seconds| tick.next + seconds * SECOND));

    // Today's runs have ids of the same form as the last one of then, whose record prevents a repetition.
    let id_at = |time| format!("tick@{}", humantime::format_rfc3339_millis(time));
    assert!(sorted_ids(&calls.of("tick")).contains(&id_at(tick.next).as_str()));
    assert!(inbox.find(id(&id_at(tick.next - SECOND))).await.unwrap().is_some());

    let today = find("leap-day").await;
    assert_eq!(today.schedule, leap_day.schedule);
    if SystemTime::now() < leap_day.next {
        assert_eq!((today.next, calls.of("leap-day").len()), (leap_day.next, 0));
    }
}

async fn backlog_runs_and_the_hold_lasts<S: Transactions + Pending>(inbox: &Inbox<S>) {
    let refused = inbox.find_pending(id("refused")).await.unwrap().unwrap();
    let mut tx = inbox.store().begin().await.unwrap();
    let new = NewMessage::new("new", PAYLOAD).unwrap().subject("held");
    inbox.enqueue(&mut tx, new).await.unwrap();
    inbox.store().commit(tx).await.unwrap();
    for name in &LIMITED[1..] {
        assert!(inbox.retry_checked(id(name)).await.unwrap(), "{name}");
    }

    let calls = Calls::default();
    let is_done = async || {
        let new = inbox.find_pending(id("new")).await.unwrap();
        calls.of("limited").len() >= 2 && new.is_none_or(|new| new.is_throttled())
    };
    consume(inbox, timers::limited_routes(&calls, SECOND / 10), is_done).await;
    assert_eq!(sorted_ids(&calls.of("limited")), LIMITED[1..]);
    if SystemTime::now() < refused.created_at + LONG {
        assert_eq!(calls.of("held"), []);
    }
}
