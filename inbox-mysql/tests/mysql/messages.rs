//! Parks and takes messages whose payloads are their names.

use std::time::Duration;

use inbox_core::{
    Delivery, Inbox, Message, MessageId, Outcome, Pending, PendingMessage, PendingState, Take, Transactions,
};
use inbox_mysql::{MySqlInbox, sqlx};

pub(crate) const HOUR: Duration = Duration::from_hours(1);

/// Returns a waiting message of the group `billing`.
pub(crate) fn waiting(name: &str, ordering_key: &str) -> PendingMessage {
    let message = Message::new(MessageId::new(name).unwrap(), name);
    let mut pending = PendingMessage::new("billing".try_into().unwrap(), message, PendingState::Waiting);
    pending.ordering_key = Some(ordering_key.into());
    pending
}

/// Claims and parks messages in one transaction.
pub(crate) async fn park(inbox: &Inbox<MySqlInbox>, messages: &[PendingMessage], delay: Duration) {
    let deliveries: Vec<Delivery> = messages.iter().map(|pending| pending.message.id.into()).collect();
    let messages: Vec<_> = messages.iter().map(|pending| (pending, delay)).collect();
    let mut tx = inbox.store().begin().await.unwrap();
    let _ = inbox.try_claim_batch(&mut tx, &deliveries).await.unwrap();
    let parked = inbox.store().park_batch(&mut tx, &messages).await.unwrap();
    assert_eq!(parked, vec![true; messages.len()]);
    inbox.store().commit(tx).await.unwrap();
}

pub(crate) async fn take(inbox: &Inbox<MySqlInbox>, limit: u32, per_key: u32) -> Vec<Message> {
    let take = Take::new(limit, HOUR).per_key(per_key);
    let taken = inbox.store().take_batch(inbox.group(), &take).await.unwrap();
    taken.messages.into_iter().map(|pending| pending.message).collect()
}

/// Takes and processes messages, and returns their names.
pub(crate) async fn work(inbox: &Inbox<MySqlInbox>, limit: u32, per_key: u32) -> Vec<String> {
    let mut names = Vec::new();
    for message in take(inbox, limit, per_key).await {
        let name = String::from_utf8(message.payload).unwrap();
        let outcome = inbox.process(Delivery::new(message.id).with_lease(message.token), async |tx| {
            let insert = sqlx::query("INSERT INTO effects (id) VALUES (?)").bind(&name);
            insert.execute(&mut **tx).await.map(drop)
        });
        assert_eq!(outcome.await.unwrap(), Outcome::Processed(()));
        names.push(name);
    }
    names
}
