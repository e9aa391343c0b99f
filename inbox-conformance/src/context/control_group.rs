//! [`ControlGroup`]: an extra consumer group that holds the same message ids as the running test. No test operates on
//! this group, so a change to it means that a store method forgot to filter by group.

use std::time::Duration;

use inbox_core::{Delivery, Message, MessageId, PendingMessage, PendingState, Result};

use super::ids::{group_named, nth_id};
use crate::erased::Store;

pub(crate) const GROUP: &str = "bystander";

const MESSAGES: u64 = 48;

/// A consumer group that every test must leave unchanged, to show that the store keeps groups apart.
///
/// Some tests purge all groups. A purge must keep unfinished messages, so this group holds only waiting messages and
/// dead letters.
pub(crate) struct ControlGroup {
    store: Store,
    batch_size: usize,
    before: Snapshot,
}

type Snapshot = (usize, Vec<(MessageId, PendingState, u32, i64, [String; 3])>);

impl ControlGroup {
    /// Fills the group with messages, and takes a snapshot to compare with after the test.
    ///
    /// Returns `None` if the store cannot queue messages, or if a call fails. Other tests report such failures.
    pub(crate) async fn create(store: &Store, batch_size: usize) -> Option<Self> {
        let pending = store.pending()?;
        let group = group_named(GROUP);
        let message = |(number, id): (usize, MessageId)| {
            let state = if number % 5 == 4 {
                PendingState::Dead
            } else {
                PendingState::Waiting
            };
            let mut message = PendingMessage::new(group.clone(), Message::new(id, GROUP), state);
            message.ordering_key = [None, Some("a"), Some("key")][number % 3].map(Into::into);
            message.lane = ["", "a", "", GROUP][number % 4].into();
            message
        };
        let messages: Vec<PendingMessage> = ids().into_iter().enumerate().map(message).collect();
        for batch in messages.chunks(batch_size) {
            let deliveries: Vec<Delivery> = batch.iter().map(PendingMessage::delivery).collect();
            let due: Vec<_> = batch.iter().map(|message| (message, Duration::ZERO)).collect();
            let mut tx = store.begin().await.ok()?;
            store.try_claim_batch(&mut tx, &group, &deliveries).await.ok()?;
            pending.park_batch(&mut tx, &due).await.ok()?;
            store.commit(tx).await.ok()?;
        }
        let before = snapshot(store, batch_size).await.ok()?;
        Some(Self {
            store: store.clone(),
            batch_size,
            before,
        })
    }

    /// Compares the group with the snapshot taken at its creation. Describes a difference, or returns `None` if there
    /// is none.
    pub(crate) async fn find_change(&self) -> Result<Option<String>> {
        let (records_before, pending_before) = &self.before;
        let (records, pending) = snapshot(&self.store, self.batch_size).await?;
        Ok(match pending_before.iter().find(|message| !pending.contains(message)) {
            Some((id, ..)) => Some(format!("its message {id} was changed or deleted")),
            None if records != *records_before => {
                Some(format!("only {records} of its {records_before} records are left"))
            }
            None => None,
        })
    }
}

fn ids() -> Vec<MessageId> {
    let mut ids: Vec<MessageId> = (1..=MESSAGES).map(nth_id).collect();
    ids.sort_unstable();
    ids
}

fn deliveries() -> Vec<Delivery> {
    ids().into_iter().map(Delivery::new).collect()
}

async fn snapshot(store: &Store, batch_size: usize) -> Result<Snapshot> {
    let group = &group_named(GROUP);
    let mut claims = Vec::new();
    for batch in deliveries().chunks(batch_size) {
        let mut tx = store.begin().await?;
        claims.extend(store.try_claim_batch(&mut tx, group, batch).await?);
        store.rollback(tx).await?;
    }
    let listed = match store.pending() {
        Some(pending) => pending.list_pending(group, None, None, 100).await?,
        None => Vec::new(),
    };
    let summary = |pending: PendingMessage| {
        (
            pending.message.id,
            pending.state,
            pending.message.attempt,
            pending.message.token,
            [pending.error, pending.lane, pending.notes],
        )
    };
    Ok((
        claims.iter().filter(|claim| claim.is_duplicate()).count(),
        listed.into_iter().map(summary).collect(),
    ))
}
