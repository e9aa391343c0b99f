//! Bulk changes to pending messages, in two steps: select the messages, then apply the change.

use std::collections::HashSet;

use super::PendingFilter;
use super::selection::{Selected, Selection};
use crate::error::Result;
use crate::inbox::Inbox;
use crate::input::printable;
use crate::message::MessageId;
use crate::store::Pending;
use crate::store::types::{PendingChange, PendingState, Revision};

/// The maximum number of messages to change in one transaction. Kept small because the transaction can block consumers.
const MAX_BATCH_SIZE: usize = 1_000;

/// # For operators: changing many messages
impl<S: Pending> Inbox<S> {
    /// Selects the messages that currently match `filter`. This modifies nothing, so it also serves as a dry run for
    /// [`apply`](Self::apply).
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Scan::next`](crate::Scan::next).
    pub async fn select(&self, filter: &PendingFilter) -> Result<Selection> {
        let mut scan = self.scan(filter);
        let mut selected = Vec::new();
        while let Some(pending) = scan.next().await? {
            selected.push(Selected::new(&pending));
        }
        Ok(Selection(selected))
    }

    /// Selects the pending messages with the given ids, oldest first. Repeated ids and ids that are not pending are
    /// ignored.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Pending::find_pending`].
    pub async fn select_ids(&self, ids: &[MessageId]) -> Result<Selection> {
        let mut seen = HashSet::new();
        let mut selected = Vec::new();
        for &id in ids {
            if seen.insert(id) {
                selected.extend(self.find_pending(id).await?.as_ref().map(Selected::new));
            }
        }
        selected.sort_by_key(|selected| selected.created_at);
        Ok(Selection(selected))
    }

    /// Applies `change` to exactly the selected messages, and returns the messages that changed. To undo a discard,
    /// pass the result to [`restore`](Self::restore).
    ///
    /// Skips messages whose state has changed since they were selected, and dead letters that have run again since
    /// then. A retry also skips messages that [may have effects](Selection::may_have_effects).
    ///
    /// Commits in batches of up to 1,000 messages. After each batch, logs the changed ids and passes them to
    /// `progress`. A discard works from the last message to the first. Otherwise, discarding the first message of an
    /// ordering key would let consumers process the selected messages queued behind it.
    ///
    /// If the call fails or is cancelled, earlier batches stay changed, and the current batch may or may not be
    /// changed. It is safe to apply the selection again.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Pending::change_batch`].
    pub async fn apply(
        &self,
        change: PendingChange,
        selection: &Selection,
        progress: impl FnMut(&[MessageId]),
    ) -> Result<Selection> {
        self.apply_as(change, change, selection, progress).await
    }

    /// Undoes a discard, returning each message to its earlier state: dead or waiting. Returns the messages that
    /// changed.
    ///
    /// Batching, `progress` and cancellation work as in [`apply`](Self::apply).
    ///
    /// The selection that a discard returns remembers each message's earlier state. For any other selection, a message
    /// is assumed to have been waiting only if it has no error; override this with [`Selection::discarded_from`].
    /// Messages that may have effects always become dead letters.
    ///
    /// Stores do not keep a discarded message's due time. A restored waiting message is therefore **due immediately**,
    /// even if it was delayed, and its attempts start again at 1. To keep all messages from running, apply
    /// [`PendingChange::Restore`] instead, which makes them dead letters. A restored dead letter no longer blocks its
    /// ordering key.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Pending::change_batch`].
    pub async fn restore(&self, discarded: &Selection, mut progress: impl FnMut(&[MessageId])) -> Result<Selection> {
        let (mut waiting, dead) = discarded.split_by_earlier_state();
        waiting
            .0
            .retain(|selected| selected.revision.state == PendingState::Discarded);
        let mut restored = Vec::new();
        for (change, part) in [(PendingChange::Restore, dead), (PendingChange::Retry, waiting)] {
            restored.extend(
                self.apply_as(PendingChange::Restore, change, &part, &mut progress)
                    .await?
                    .0,
            );
        }
        Ok(Selection(restored))
    }

    /// Applies `change` in batches, but logs it as `requested`, the operator's action. The two differ when a restore
    /// retries messages that were waiting.
    async fn apply_as(
        &self,
        requested: PendingChange,
        change: PendingChange,
        selection: &Selection,
        mut progress: impl FnMut(&[MessageId]),
    ) -> Result<Selection> {
        let mut changed = Vec::new();
        for batch in batches(&reverse_if_discard(selection.0.clone(), change)) {
            let batch = self.apply_batch(change, batch).await?;
            let ids = batch.ids();
            if !ids.is_empty() {
                tracing::info!(
                    group = %printable(self.group().as_str()),
                    change = requested.as_str(),
                    count = ids.len(),
                    message_ids = ?ids.iter().map(MessageId::as_uuid).collect::<Vec<_>>(),
                    "an operator changed messages"
                );
            }
            progress(&ids);
            changed.extend(batch.0);
        }
        Ok(Selection(reverse_if_discard(changed, change)))
    }

    async fn apply_batch(&self, change: PendingChange, batch: &[Selected]) -> Result<Selection> {
        let mut batch = batch.to_vec();
        batch.retain(|selected| selected.allows(change));
        let revisions: Vec<Revision> = batch.iter().map(|selected| selected.revision).collect();
        let results = self.store.change_batch(self.group(), change, &revisions).await?;
        let changed = batch.into_iter().zip(results).filter_map(|(mut selected, is_changed)| {
            selected.revision.state = change.result();
            is_changed.then_some(selected)
        });
        Ok(Selection(changed.collect()))
    }
}

/// Reverses the messages if `change` is a discard, so that messages queued on an ordering key are discarded before the
/// message that blocks them. Calling this again restores the original order.
fn reverse_if_discard(mut messages: Vec<Selected>, change: PendingChange) -> Vec<Selected> {
    if change == PendingChange::Discard {
        messages.reverse();
    }
    messages
}

/// Splits a selection into batches that start at one message and grow tenfold, so that progress and errors show up
/// immediately.
///
/// If any message has an ordering key, we use full-size batches from the start to keep such messages together. Messages
/// that were selected by id can have equal timestamps, and then only the store knows their order.
fn batches(mut rest: &[Selected]) -> Vec<&[Selected]> {
    let has_order = rest.iter().any(|selected| selected.has_ordering_key);
    let mut batches = Vec::new();
    let mut size = if has_order { MAX_BATCH_SIZE } else { 1 };
    while !rest.is_empty() {
        let (batch, later) = rest.split_at(size.min(rest.len()));
        batches.push(batch);
        rest = later;
        size = MAX_BATCH_SIZE.min(10 * size);
    }
    batches
}
