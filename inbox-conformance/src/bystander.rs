//! [`Bystander`]: a second group with the ids that a law is going to use. The law must leave it untouched.

use std::time::Duration;

use inbox_core::{ConsumerGroup, Delivery, Message, MessageId, PendingMessage, PendingState, Result};

use crate::context::{Check, Context, Problem, group_named, nth_id};
use crate::erased::Store;

pub(crate) const GROUP: &str = "bystander";

const MESSAGES: u64 = 48;

/// Its messages are pending, so that no purge of all groups may delete their records.
pub(crate) struct Bystander {
    store: Store,
    before: Snapshot,
}

type Snapshot = (usize, Vec<(MessageId, PendingState, u32, i64, String)>);

impl Bystander {
    /// Returns `None` if the store keeps no pending messages, or fails at that. The laws for parking say why.
    pub(crate) async fn create(cx: &Context, store: &Store) -> Option<Self> {
        let (pending, group) = (store.pending()?, group_named(GROUP));
        let message = |(number, id): (usize, MessageId)| {
            let state = if number % 5 == 4 {
                PendingState::Dead
            } else {
                PendingState::Waiting
            };
            let mut message = PendingMessage::new(group.clone(), Message::new(id, GROUP), state);
            message.ordering_key = [None, Some("a"), Some("key")][number % 3].map(Into::into);
            message
        };
        let messages: Vec<PendingMessage> = ids().into_iter().enumerate().map(message).collect();
        for batch in cx.batches(&messages) {
            let deliveries: Vec<Delivery> = batch.iter().map(PendingMessage::delivery).collect();
            let due: Vec<_> = batch.iter().map(|message| (message, Duration::ZERO)).collect();
            let mut tx = store.begin().await.ok()?;
            store.try_claim_batch(&mut tx, &group, &deliveries).await.ok()?;
            pending.park_batch(&mut tx, &due).await.ok()?;
            store.commit(tx).await.ok()?;
        }
        let before = snapshot(cx, store, &group).await.ok()?;
        Some(Self {
            store: store.clone(),
            before,
        })
    }

    pub(crate) async fn check(&self, cx: &Context) -> Check {
        let group = group_named(GROUP);
        let (records, pending) = cx.retry(|| snapshot(cx, &self.store, &group)).await?;
        let got = match self.before.1.iter().find(|message| !pending.contains(message)) {
            Some((id, ..)) => format!("its message {id} is changed or gone"),
            None if records != self.before.0 => format!("it has {records} of {} records", self.before.0),
            None => return Ok(()),
        };
        cx.step("looked at a second group with the same ids, which the law has not used");
        Err(Problem::new("that group is untouched", got)
            .because("a statement in one of this law's calls ignores the group"))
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

async fn snapshot(cx: &Context, store: &Store, group: &ConsumerGroup) -> Result<Snapshot> {
    let mut claims = Vec::new();
    for batch in cx.batches(&deliveries()) {
        let mut tx = store.begin().await?;
        claims.extend(store.try_claim_batch(&mut tx, group, batch).await?);
        store.rollback(tx).await?;
    }
    let listed = match store.pending() {
        Some(pending) => pending.list_pending(group, None, None, 100).await?,
        None => Vec::new(),
    };
    let summary = |one: PendingMessage| {
        (
            one.message.id,
            one.state,
            one.message.attempt,
            one.message.token,
            one.error,
        )
    };
    Ok((
        claims.iter().filter(|claim| claim.is_duplicate()).count(),
        listed.into_iter().map(summary).collect(),
    ))
}
