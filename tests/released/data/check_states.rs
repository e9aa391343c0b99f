//! Reads the ordered ids, requests, paused timers, holds, limits and caps that `write_states.rs` has stored, and continues
//! them. The tests of each store run this on their fixture.

use std::time::{Duration, SystemTime};

use inbox_consumer::IdSource;
use inbox_core::{ErrorKind, Inbox, Pending, PendingMessage, Transactions};

use crate::check::make_due;
use crate::states::{
    self, CAPS, HOLD, HOLDS, HOUR, LIMITS, ORDERED, ORDERS, PAUSED_TIMERS, REQUESTS, ROUTES, Restriction, Run,
    SWITCHED, SWITCHING, Step, deliver, enqueue_for_each_route, ids_of, reasons, timer,
};

const OFTEN: Restriction = Restriction::OncePer(Duration::from_millis(100));

/// `store` contains the migrated fixture.
pub(crate) async fn open_whole_and_continue<S: Transactions + Pending + Clone>(store: S) {
    let inbox = |group| Inbox::new(store.clone(), group).unwrap();
    let all = async {
        limits_keep_their_names(&inbox(LIMITS), &inbox("new-limits")).await;
        assert_eq!(names_of_limits(&inbox(LIMITS)).await.len(), ROUTES);
        backlogs_run(&inbox(LIMITS), OFTEN).await;
        backlogs_run(&inbox(CAPS), Restriction::OneAtATime).await;
        holds_last_until_they_are_ended(&inbox(HOLDS)).await;
        requests_share_their_run_with_a_new_one(&inbox(REQUESTS)).await;
        timers_wait_until_they_are_resumed(&inbox(PAUSED_TIMERS)).await;
        for group in [ORDERED, SWITCHING, SWITCHED] {
            records_are_recognized(&inbox(group), group).await;
        }
        assert_eq!(states::send_follow_up(&inbox(ORDERED)).await, 1);
    };
    let patience = Duration::from_secs(300);
    tokio::time::timeout(patience, Box::pin(all)).await.unwrap();
}

/// Under another name, a limit would start afresh and lose its hold. So today's code writes the names again.
async fn limits_keep_their_names<S: Transactions + Pending>(stored: &Inbox<S>, new: &Inbox<S>) {
    enqueue_for_each_route(new, "first").await;
    assert_eq!(work_off(new, Restriction::OncePer(HOUR)).await, ROUTES);
    assert_eq!(names_of_limits(new).await, names_of_limits(stored).await);
}

/// Each route has one throttled message, which returns at its stored due time.
async fn backlogs_run<S: Transactions + Pending>(inbox: &Inbox<S>, restriction: Restriction) {
    assert_eq!(reasons(inbox).await.len(), ROUTES);
    make_due(inbox).await;
    assert_eq!(work_off(inbox, restriction).await, ROUTES);
}

async fn names_of_limits<S: Transactions>(inbox: &Inbox<S>) -> Vec<String> {
    let table = inbox.store().checkpoints().unwrap();
    let read = table.read_checkpoints(inbox.group(), "limit/").await.unwrap();
    read.rows.into_keys().collect()
}

async fn is_empty<S: Pending>(inbox: &Inbox<S>) -> bool {
    inbox.list_pending(None, None, 1).await.unwrap().is_empty()
}

/// Returns how many messages have run.
async fn work_off<S: Transactions + Pending>(inbox: &Inbox<S>, restriction: Restriction) -> usize {
    let run = Run::new(restriction, Step::Succeeds);
    run.until(inbox, async || !run.calls().is_empty() && is_empty(inbox).await)
        .await;
    run.calls().len()
}

async fn holds_last_until_they_are_ended<S: Transactions + Pending>(inbox: &Inbox<S>) {
    let pending = async || inbox.list_pending(None, None, 100).await.unwrap();
    let end = pending().await[0].created_at + HOLD;
    make_due(inbox).await;
    enqueue_for_each_route(inbox, "second").await;
    // No hold can last longer than a year.
    if SystemTime::now() + HOUR < end {
        let run = Run::new(OFTEN, Step::Succeeds);
        let all_wait = async || pending().await.iter().all(PendingMessage::is_throttled);
        run.until(inbox, all_wait).await;
        assert_eq!(run.calls(), []);
        assert_eq!(inbox.holds().await.unwrap().len(), ROUTES);
    }
    for hold in inbox.holds().await.unwrap() {
        assert!(hold.reason.contains("too many requests"), "{hold:?}");
        assert!(inbox.end_hold(&hold.id).await.unwrap());
    }
    assert_eq!(work_off(inbox, OFTEN).await, 2 * ROUTES);
}

async fn requests_share_their_run_with_a_new_one<S: Transactions + Pending>(inbox: &Inbox<S>) {
    let mut tx = inbox.store().begin().await.unwrap();
    inbox.request_run(&mut tx, timer("product-17")).await.unwrap();
    inbox.store().commit(tx).await.unwrap();

    let run = Run::new(Restriction::None, Step::Succeeds);
    let is_done =
        async || run.calls().len() >= 2 && inbox.timers(10, 10).await.unwrap().is_empty() && is_empty(inbox).await;
    run.until(inbox, is_done).await;
    let mut payloads: Vec<_> = run.calls().into_iter().map(|call| call.payload).collect();
    payloads.sort();
    assert_eq!(payloads, [b"product-17", b"product-18"]);
}

async fn timers_wait_until_they_are_resumed<S: Transactions + Pending>(inbox: &Inbox<S>) {
    assert!(inbox.timers_paused_since().await.unwrap().is_some());
    enqueue_for_each_route(inbox, "first").await;
    assert_eq!(work_off(inbox, Restriction::None).await, ROUTES);
    assert!(inbox.find_timer("remind").await.unwrap().is_some());

    assert!(inbox.resume_timers().await.unwrap());
    assert_eq!(work_off(inbox, Restriction::None).await, 1);
}

async fn records_are_recognized<S: Transactions>(inbox: &Inbox<S>, group: &str) {
    // This comes first, because a consumer with ordered ids would write the group's setting again.
    let unordered = deliver(inbox, IdSource::header("id"), &ORDERS).await;
    if group == SWITCHING {
        assert_eq!(unordered.unwrap(), 0);
    } else {
        assert_eq!(unordered.unwrap_err().kind(), ErrorKind::InvalidInput, "{group}");
    }
    assert_eq!(
        deliver(inbox, ids_of(group).into(), &ORDERS).await.unwrap(),
        0,
        "{group}"
    );
    assert_eq!(
        deliver(inbox, ids_of(group).into(), &["order-26"]).await.unwrap(),
        1,
        "{group}"
    );
}
