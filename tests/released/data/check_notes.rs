//! Reads the notes of interruptions and waits that `write_notes.rs` has stored, and processes their messages. The tests of
//! each store run this on their fixture.

use std::sync::Mutex;
use std::time::Duration;

use inbox_consumer::{Consumer, MemoryBroker};
use inbox_core::{BoxError, Inbox, Message, Pending, PendingState, Take, Transactions};

use crate::check::make_due;
use crate::notes::{AWAITING_TURN, INTERRUPTED, Noted, SUSPECT, UNKNOWN_TYPE, route_with_one_attempt};

/// Nothing may need `setup`, because the schema version has not changed.
pub(crate) async fn open_whole_and_continue<S: Transactions + Pending + Clone>(store: S) {
    let inbox = |noted: Noted| Inbox::new(store.clone(), noted.group).unwrap();
    let all = async {
        for noted in [INTERRUPTED, SUSPECT] {
            earlier_crash_is_recognized(&inbox(noted), noted).await;
        }
        for noted in [AWAITING_TURN, UNKNOWN_TYPE] {
            only_attempt_is_left(&inbox(noted), noted).await;
        }
    };
    let patience = Duration::from_secs(300);
    tokio::time::timeout(patience, Box::pin(all)).await.unwrap();
}

/// A consumer that took the note for a handler's error would put a new note before it.
async fn earlier_crash_is_recognized<S: Transactions + Pending>(inbox: &Inbox<S>, noted: Noted) {
    let stored = noted.find(inbox).await.unwrap();
    assert_eq!(stored.state, PendingState::Waiting);
    make_due(inbox).await;
    // Nobody renews this lease, as after a further crash.
    let take = Take::new(1, Duration::from_millis(1));
    let taken = inbox.store().take_batch(inbox.group(), &take).await;
    assert_eq!(taken.unwrap().messages.len(), 1);

    let runs = Mutex::new(Vec::new());
    let step = async |message: &Message| {
        let error = inbox.find_pending(message.id).await?.unwrap().error;
        runs.lock().unwrap().push((message.attempt, error));
        Ok::<_, BoxError>(())
    };
    let handler = async |_: &mut S::Tx, _: &Message, (): &()| Ok::<_, BoxError>(());
    let counts = Box::pin(consumer_of_one(inbox).attempts(10).prepare(step).run(handler))
        .await
        .unwrap();
    assert_eq!(counts.processed, 1, "{}", noted.group);
    assert_eq!(
        runs.lock().unwrap()[0],
        (stored.message.attempt + 1, noted.note.to_owned())
    );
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
