//! Shared by `write_missing_ids.rs` and `check_missing_ids.rs`. This file also compiles with commit d99447e.
//!
//! Each group received the same event twice without an id, and dead-lettered both messages. The groups differ in what
//! happened to the first message after a fallback id source was deployed. The event has not been processed in any group.

use std::time::Duration;

use inbox_consumer::{Consumer, IdSource, MemoryBroker, Route, Routes};
use inbox_core::{Headers, Inbox, Pending, PendingChange, PendingMessage, PendingState, Revision, Transactions};

/// The id that the fallback finds.
pub(crate) const LATE_ID: &str = "order-17";
pub(crate) const SUBJECT: &str = "orders";

/// The origins of the two messages.
pub(crate) const FIRST: &str = "message 0";
pub(crate) const SECOND: &str = "message 1";

/// A group, and the stored state of its first message.
#[derive(Clone, Copy)]
pub(crate) struct Case {
    pub(crate) group: &'static str,
    pub(crate) state: PendingState,
    /// A substring of the stored error.
    pub(crate) error: &'static str,
}

pub(crate) const NOT_RETRIED: Case = Case {
    group: "no-id",
    state: PendingState::Dead,
    error: "nothing links this message to a copy",
};

pub(crate) const FAILED_AGAIN: Case = Case {
    group: "no-id-failed",
    state: PendingState::Dead,
    error: "it was stored without an id. ",
};

/// The retry found a record of its late id. That record belongs to a resent message, which failed and was discarded.
pub(crate) const LIKELY_DUPLICATE: Case = Case {
    group: "no-id-duplicate",
    state: PendingState::Dead,
    error: "it may be a copy of a message that has a record. ",
};

/// An operator retried a likely duplicate, and the handler failed.
pub(crate) const FAILED_DUPLICATE: Case = Case {
    group: "no-id-duplicate-failed",
    ..LIKELY_DUPLICATE
};

/// In this case and the next two, d99447e recorded the late id and replaced the missing-id marker with the wait reason.
/// 5dfd46c8 records nothing yet, and stores the marker in front of the wait reason.
pub(crate) const RATE_LIMITED: Case = Case {
    group: "no-id-rate-limit",
    state: PendingState::Waiting,
    error: "it waits for the rate limit of",
};

pub(crate) const CONCURRENCY_LIMITED: Case = Case {
    group: "no-id-concurrency-limit",
    state: PendingState::Waiting,
    error: "it waits until fewer messages of",
};

pub(crate) const HELD: Case = Case {
    group: "no-id-hold",
    ..RATE_LIMITED
};

pub(crate) const CASES: [Case; 7] = [
    NOT_RETRIED,
    FAILED_AGAIN,
    LIKELY_DUPLICATE,
    FAILED_DUPLICATE,
    RATE_LIMITED,
    CONCURRENCY_LIMITED,
    HELD,
];

impl Case {
    pub(crate) async fn matches<S: Pending>(self, inbox: &Inbox<S>, origin: &str) -> bool {
        let pending = find(inbox, origin).await;
        pending.is_some_and(|pending| pending.state == self.state && pending.error.contains(self.error))
    }

    /// Returns the group's route. A rate-limited route allows one run per `period`.
    pub(crate) fn route(self, period: Duration) -> Route {
        let route = Route::subject(SUBJECT);
        if self.group == CONCURRENCY_LIMITED.group {
            route.concurrency(1)
        } else if [RATE_LIMITED.group, HELD.group].contains(&self.group) {
            route.rate_limit(1, period)
        } else {
            route
        }
    }
}

pub(crate) fn broker_with_fallback() -> MemoryBroker {
    MemoryBroker::new().ids(IdSource::header("Message-Id").or(IdSource::header("Event-Id")))
}

pub(crate) fn publish_event(broker: &MemoryBroker) {
    broker.publish_with_headers(SUBJECT, Headers::from_iter([("Event-Id", LATE_ID)]), "{}");
}

async fn find<S: Pending>(inbox: &Inbox<S>, origin: &str) -> Option<PendingMessage> {
    let all = inbox.list_pending(None, None, 10).await.unwrap();
    all.into_iter()
        .find(|pending| pending.message.origin == origin && pending.state != PendingState::Discarded)
}

pub(crate) async fn retry<S: Pending>(inbox: &Inbox<S>, origin: &str) {
    let dead = find(inbox, origin).await.unwrap();
    let revisions = [Revision::from(&dead)];
    let retried = inbox
        .store()
        .change_batch(inbox.group(), PendingChange::Retry, &revisions);
    assert_eq!(retried.await.unwrap(), [true]);
}

/// Runs a consumer until all deliveries are acked and no message is waiting or running. Returns the number processed.
pub(crate) async fn drain<S: Transactions + Pending>(
    inbox: &Inbox<S>,
    broker: MemoryBroker,
    routes: Routes<S::Tx, ()>,
) -> u64 {
    let inbox = inbox.clone();
    let consumer = Consumer::new(broker.clone(), inbox.clone()).until(async move {
        broker.drained().await;
        let is_active =
            |pending: &PendingMessage| matches!(pending.state, PendingState::Waiting | PendingState::Running);
        while inbox.list_pending(None, None, 10).await.unwrap().iter().any(is_active) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    });
    Box::pin(consumer.run_parallel(routes)).await.unwrap().processed
}
