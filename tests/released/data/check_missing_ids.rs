//! Processes the messages that `write_missing_ids.rs` stored. Each store's tests run this on their fixture.

use std::time::Duration;

use inbox_consumer::Routes;
use inbox_core::{BoxError, Inbox, Pending, PendingState, Transactions};

use crate::check::make_due;
use crate::missing_ids::{
    CASES, Case, FIRST, LIKELY_DUPLICATE, SECOND, broker_with_fallback, drain, publish_event, retry,
};

pub(crate) async fn each_event_runs_once<S: Transactions + Pending + Clone>(store: S) {
    for case in CASES {
        let inbox = Inbox::new(store.clone(), case.group).unwrap();
        let check = Box::pin(event_runs_once(&inbox, case));
        tokio::time::timeout(Duration::from_secs(300), check)
            .await
            .unwrap_or_else(|_| panic!("{}: timed out", case.group));
    }
}

async fn event_runs_once<S: Transactions + Pending>(inbox: &Inbox<S>, case: Case) {
    let group = case.group;
    let routes = || Routes::new(()).on(case.route(Duration::from_millis(100)), handle);
    assert!(case.matches(inbox, FIRST).await, "{group}: unexpected fixture");

    if case.state == PendingState::Dead {
        retry(inbox, FIRST).await;
    }
    for hold in inbox.holds().await.unwrap() {
        assert!(inbox.end_hold(&hold.id).await.unwrap());
    }
    make_due(inbox).await;
    let processed = drain(inbox, broker_with_fallback(), routes()).await;
    assert_eq!(processed, 1, "{group}: the first message must run");

    let broker = broker_with_fallback();
    publish_event(&broker);
    let processed = drain(inbox, broker, routes()).await;
    assert_eq!(processed, 0, "{group}: the resent event must be skipped");

    retry(inbox, SECOND).await;
    let processed = drain(inbox, broker_with_fallback(), routes()).await;
    assert_eq!(processed, 0, "{group}: the second message must not run");
    assert!(LIKELY_DUPLICATE.matches(inbox, SECOND).await, "{group}");
    let dead = inbox.list_pending(PendingState::Dead, None, 10).await.unwrap();
    assert_eq!(dead.len(), 1, "{group}: {dead:?}");
}

async fn handle<Tx>(_: &mut Tx, (): ()) -> Result<(), BoxError> {
    Ok(())
}
