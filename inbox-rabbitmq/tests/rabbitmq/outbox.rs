//! An outbox in memory.

use inbox_consumer::Outbox;
use inbox_core::uuid::Uuid;
use inbox_core::{Inbox, MemoryInbox, NewMessage, Transactions};

pub(crate) fn outbox() -> Outbox<MemoryInbox<u32>> {
    Outbox::new(&Inbox::new(MemoryInbox::with_state(0), "billing").unwrap()).unwrap()
}

/// Sends a message to each subject, in one transaction.
pub(crate) async fn send(outbox: &Outbox<MemoryInbox<u32>>, subjects: Vec<&str>) {
    let store = outbox.inbox().store();
    let mut tx = store.begin().await.unwrap();
    for subject in subjects {
        let message = NewMessage::new(Uuid::new_v4().to_string(), "").unwrap();
        let _ = outbox.send(&mut tx, message.subject(subject)).await.unwrap();
    }
    store.commit(tx).await.unwrap();
}
