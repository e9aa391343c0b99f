//! Tests the items of earlier versions.

#![allow(deprecated, reason = "these are their tests")]

use std::io;
use std::num::NonZeroU32;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use inbox_core::{
    ErrorKind, Inbox, MemoryInbox, Message, MessageId, Outcome, Pending, PendingMessage, PendingState, Transactions,
    TurnQueue,
};

/// In a spawned task, because that compiles only if the futures are `Send`.
#[tokio::test(start_paused = true)]
async fn retry_if_retries_only_the_selected_errors() {
    let task = tokio::spawn(async {
        let inbox = Inbox::new(MemoryInbox::new(), "billing").unwrap();
        let retrying = inbox.retry_if(|error: &io::Error| error.kind() == io::ErrorKind::TimedOut);
        let runs = AtomicU32::new(0);
        let fail_once = |kind| match runs.fetch_add(1, Ordering::Relaxed) % 2 {
            0 => Err(io::Error::new(kind, "the tax service failed")),
            _ => Ok(()),
        };
        let [a, b, c] = ["a", "b", "c"].map(|id| MessageId::new(id).unwrap());

        let outcome = retrying.process(a, async |_| fail_once(io::ErrorKind::TimedOut)).await;
        assert_eq!(outcome.unwrap(), Outcome::Processed(()));
        let outcomes = retrying
            .process_batch(&[b], |id| *id, async |_, _| fail_once(io::ErrorKind::TimedOut))
            .await;
        assert!(matches!(outcomes[..], [Ok(Outcome::Processed(()))]), "{outcomes:?}");
        let outcome = retrying.process(c, async |_| fail_once(io::ErrorKind::NotFound)).await;
        assert_eq!(outcome.unwrap_err().kind(), ErrorKind::Handler);
        runs.load(Ordering::Relaxed)
    });
    assert_eq!(task.await.unwrap(), 5);
}

async fn park(inbox: &Inbox<MemoryInbox>, name: &str, state: PendingState) -> MessageId {
    let id = MessageId::new(name).unwrap();
    let mut pending = PendingMessage::new(inbox.group().clone(), Message::new(id, name), state);
    pending.error = format!("{name} failed");
    let store = inbox.store();
    let mut tx = store.begin().await.unwrap();
    assert!(inbox.try_claim(&mut tx, id).await.unwrap().is_new());
    assert!(store.park(&mut tx, &pending, Duration::ZERO).await.unwrap());
    store.commit(tx).await.unwrap();
    store.advance_clock(Duration::from_secs(1));
    id
}

#[tokio::test]
async fn dead_letters_leave_out_other_pending_messages() {
    let inbox = Inbox::new(MemoryInbox::new(), "billing").unwrap();
    let first = park(&inbox, "first", PendingState::Dead).await;
    let waiting = park(&inbox, "waiting", PendingState::Waiting).await;
    let second = park(&inbox, "second", PendingState::Dead).await;

    let letter = inbox.dead_letter(first).await.unwrap().unwrap();
    assert_eq!(letter.payload, b"first");
    assert_eq!(letter.info.error, "first failed");
    let rest = inbox
        .dead_letters(Some(letter.info.place()), NonZeroU32::MAX)
        .await
        .unwrap();
    assert_eq!(rest.iter().map(|info| info.key.id()).collect::<Vec<_>>(), [second]);
    assert_eq!(inbox.dead_letters(None, NonZeroU32::MIN).await.unwrap(), [letter.info]);

    assert!(!inbox.delete_dead_letter(waiting).await.unwrap());
    assert!(inbox.delete_dead_letter(first).await.unwrap());
    assert_eq!(inbox.dead_letter(first).await.unwrap(), None);
    assert!(inbox.find(first).await.unwrap().is_some());
}

#[tokio::test(start_paused = true)]
async fn turn_queue_fails_only_if_it_does_not_move() {
    const PATIENCE: Duration = Duration::from_secs(3);
    let queue = TurnQueue::new(0);
    let work = async || {
        let mut turn = queue.turn(PATIENCE).await.unwrap();
        tokio::time::sleep(Duration::from_secs(2)).await;
        *turn += 1;
    };
    tokio::join!(work(), work(), work(), work());

    let kept = queue.turn(PATIENCE).await.unwrap();
    assert_eq!(*kept, 4);
    assert_eq!(queue.turn(PATIENCE).await.unwrap_err().kind(), ErrorKind::Busy);
}
