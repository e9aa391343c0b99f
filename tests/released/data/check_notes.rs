//! Reads the notes of interruptions and waits that `write_notes.rs` has stored, and processes their messages. The tests of
//! each store run this on their fixture.

use std::sync::Mutex;
use std::time::Duration;

use inbox_consumer::{Consumer, MemoryBroker};
use inbox_core::{BoxError, Inbox, Message, Pending, PendingState, Transactions};

use crate::check::make_due;
use crate::notes::{AWAITING_TURN, INTERRUPTED, Noted, SUSPECT, UNKNOWN_TYPE, route_with_one_attempt};

/// `store` contains the migrated fixture.
pub(crate) async fn open_whole_and_continue<S: Transactions + Pending + Clone>(store: S) {
    let inbox = |noted: Noted| Inbox::new(store.clone(), noted.group).unwrap();
    let all = async {
        next_attempt_runs(&inbox(INTERRUPTED), INTERRUPTED, true).await;
        // Its consumer returned it in good order, so no crash has happened since it was stored.
        next_attempt_runs(&inbox(SUSPECT), SUSPECT, false).await;
        for noted in [AWAITING_TURN, UNKNOWN_TYPE] {
            only_attempt_is_left(&inbox(noted), noted).await;
        }
    };
    let patience = Duration::from_secs(300);
    tokio::time::timeout(patience, Box::pin(all)).await.unwrap();
}

/// The start of a message that was in a crash must be recorded before its step runs.
async fn next_attempt_runs<S: Transactions + Pending>(inbox: &Inbox<S>, noted: Noted, records_start: bool) {
    let stored = noted.find(inbox).await.unwrap();
    assert_eq!(stored.state, PendingState::Waiting);
    make_due(inbox).await;

    let runs = Mutex::new(Vec::new());
    let step = async |message: &Message| {
        let counted = inbox.find_pending(message.id).await?.unwrap().message.attempt;
        runs.lock().unwrap().push((message.attempt, counted));
        Ok::<_, BoxError>(())
    };
    let handler = async |_: &mut S::Tx, _: &Message, (): &()| Ok::<_, BoxError>(());
    let counts = Box::pin(consumer_of_one(inbox).attempts(10).prepare(step).run(handler))
        .await
        .unwrap();
    assert_eq!(counts.processed, 1, "{}", noted.group);
    let earlier = stored.message.attempt;
    let expected = (earlier + 1, earlier + u32::from(records_start));
    assert_eq!(*runs.lock().unwrap(), [expected], "{}", noted.group);
}

async fn only_attempt_is_left<S: Transactions + Pending>(inbox: &Inbox<S>, noted: Noted) {
    assert_eq!(noted.find(inbox).await.unwrap().state, PendingState::Waiting);
    make_due(inbox).await;
    let run = consumer_of_one(inbox).run_parallel(route_with_one_attempt("orders"));
    assert_eq!(Box::pin(run).await.unwrap().processed, 1, "{}", noted.group);
}

/// Returns a consumer that stops when the group's message is done or dead.
fn consumer_of_one<S: Transactions + Pending>(inbox: &Inbox<S>) -> Consumer<MemoryBroker, S> {
    let watched = inbox.clone();
    Consumer::new(MemoryBroker::new(), inbox.clone()).until(async move {
        while let Some(pending) = watched.list_pending(None, None, 1).await.unwrap().pop() {
            if pending.state == PendingState::Dead {
                break;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    })
}
