//! Takes from a group without ordering keys have a statement of their own, which keeps the rules of all takes.

use std::collections::HashSet;
use std::ops::Range;
use std::time::Duration;

use inbox_core::{Inbox, Lease, Message, Pending, PendingMessage, PendingState, Take, Transactions};

use crate::database::{Database, Store, id};

pub(crate) const HOUR: Duration = Duration::from_hours(1);
const SIZE: u32 = 200;

pub(crate) async fn park(inbox: &Inbox<Store>, numbers: Range<u32>, key: Option<&str>, payload: &[u8]) {
    let message = |number: u32| {
        let message = Message::new(id(number.to_string()), payload);
        let mut pending = PendingMessage::new(inbox.group().clone(), message, PendingState::Waiting);
        pending.ordering_key = key.map(Into::into);
        pending
    };
    let messages: Vec<_> = numbers.map(message).collect();
    let due: Vec<_> = messages.iter().map(|message| (message, Duration::ZERO)).collect();
    let mut tx = inbox.store().begin().await.unwrap();
    assert!(!inbox.store().park_batch(&mut tx, &due).await.unwrap().contains(&false));
    inbox.store().commit(tx).await.unwrap();
}

async fn take(inbox: &Inbox<Store>, take: Take) -> Vec<PendingMessage> {
    inbox.store().take_batch(inbox.group(), &take).await.unwrap().messages
}

pub(crate) async fn leases(inbox: &Inbox<Store>, count: u32) -> Vec<Lease> {
    let taken = take(inbox, Take::new(count, HOUR)).await;
    assert_eq!(taken.len(), count as usize);
    taken.iter().map(|pending| pending.message.lease()).collect()
}

/// Returns an inbox whose last take has found messages without keys, so that it expects more.
async fn in_a_backlog(database: &Database) -> Inbox<Store> {
    let inbox = database.inbox().await;
    park(&inbox, 10_000..10_000 + SIZE, None, b"").await;
    leases(&inbox, SIZE).await;
    inbox
}

#[tokio::test]
async fn each_message_is_taken_once_with_a_lease_that_settles_it() {
    let database = Database::new(2).await;
    let inbox = in_a_backlog(&database).await;
    park(&inbox, 0..1_000, None, b"order").await;
    let mut ids = HashSet::new();
    while let taken @ [_, ..] = &take(&inbox, Take::new(SIZE + 1, HOUR)).await[..] {
        assert!(taken.len() <= SIZE as usize + 1);
        for PendingMessage { message, state, .. } in taken {
            assert_eq!((*state, message.attempt), (PendingState::Waiting, 0));
            assert!(message.payload == b"order" && ids.insert(message.id));
        }
        let leases: Vec<_> = taken.iter().map(|pending| pending.message.lease()).collect();
        let mut tx = inbox.store().begin().await.unwrap();
        let settled = inbox.store().settle_batch(&mut tx, inbox.group(), &leases).await;
        assert!(!settled.unwrap().contains(&None));
        inbox.store().commit(tx).await.unwrap();
    }
    assert_eq!(ids.len(), 1_000);
}

#[tokio::test]
async fn key_has_one_holder() {
    let database = Database::new(2).await;
    let inbox = in_a_backlog(&database).await;
    // In two statements, so that neither has a hint.
    park(&inbox, 0..1, Some("a"), b"first").await;
    park(&inbox, 1..2, Some("a"), b"second").await;
    park(&inbox, 2..600, None, b"").await;
    let mut keyed = Vec::new();
    while let taken @ [_, ..] = &take(&inbox, Take::new(SIZE, HOUR)).await[..] {
        let with_key = taken.iter().filter(|pending| pending.ordering_key.is_some());
        keyed.extend(with_key.map(|pending| pending.message.payload.clone()));
    }
    assert_eq!(keyed, [b"first"]);
}

#[tokio::test]
async fn interrupted_messages_come_first() {
    let database = Database::new(2).await;
    let inbox = in_a_backlog(&database).await;
    park(&inbox, 0..600, None, b"").await;
    let expire = "UPDATE inbox_pending SET available_at = now() WHERE state = 'running'";
    sqlx::query(expire).execute(&database.pool).await.unwrap();
    let taken = take(&inbox, Take::new(SIZE, HOUR)).await;
    let states: Vec<_> = taken.iter().map(|pending| pending.state).collect();
    assert_eq!(states, [PendingState::Running; SIZE as usize]);
}

#[tokio::test]
async fn interrupted_messages_come_together_and_their_old_leases_end() {
    let database = Database::new(2).await;
    // These leases last.
    let inbox = in_a_backlog(&database).await;
    park(&inbox, 0..SIZE + 5, None, b"").await;
    let expired = take(&inbox, Take::new(SIZE, Duration::ZERO)).await;
    let together = Take::new(SIZE, HOUR);
    for (count, expected) in [
        (expired.len(), (PendingState::Running, 0)),
        (5, (PendingState::Waiting, 0)),
    ] {
        let taken = take(&inbox, together.clone()).await;
        let found: Vec<_> = taken.iter().map(|one| (one.state, one.message.attempt)).collect();
        assert_eq!(found, vec![expected; count]);
    }
    assert!(take(&inbox, together).await.is_empty());
    let old: Vec<_> = expired.iter().map(|pending| pending.message.lease()).collect();
    let mut tx = inbox.store().begin().await.unwrap();
    let settled = inbox.store().settle_batch(&mut tx, inbox.group(), &old).await;
    assert_eq!(settled.unwrap(), [None; SIZE as usize]);
}

#[tokio::test]
async fn take_ends_at_its_limit_in_bytes() {
    let database = Database::new(2).await;
    let inbox = in_a_backlog(&database).await;
    park(&inbox, 0..600, None, &[0; 100]).await;
    assert_eq!(take(&inbox, Take::new(SIZE, HOUR).bytes(15_000)).await.len(), 150);
}
