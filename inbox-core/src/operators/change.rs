//! Changes many messages: first select them, then apply the change.

use std::collections::HashSet;

use super::PendingFilter;
use super::selection::{Selected, Selection};
use crate::error::Result;
use crate::inbox::Inbox;
use crate::input::printable;
use crate::message::MessageId;
use crate::store::Pending;
use crate::store::types::{PendingChange, PendingState, Revision};

/// The most messages that one transaction changes. Consumers may have to wait for it.
const MAX_BATCH_SIZE: usize = 1_000;

/// # For operators: changing many messages
impl<S: Pending> Inbox<S> {
    /// Selects the messages that match now. Changes nothing, so this is also the dry run of a change.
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

    /// Selects those of these messages that are pending, each once, the oldest first.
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

    /// Changes the selected messages, and no others. Returns those that were changed, so
    /// [restoring](Self::restore) the result undoes a discard.
    ///
    /// Skips messages whose state has changed since they were selected, and dead letters that have run again. A retry
    /// also skips those that [may have effects](Selection::may_have_effects).
    ///
    /// Commits batches of at most 1,000 messages. A discard starts with the last message, so that consumers do not
    /// process those that waited for the first. After each batch, logs a line with the changed ids, and passes them to
    /// `progress`.
    ///
    /// If the call fails or is cancelled, earlier batches stay changed, and the current one may be. It is safe to apply
    /// the selection again.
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

    /// Undoes a discard: dead letters are dead again, and waiting messages wait again. Returns those that were changed.
    /// Batches, `progress` and cancelling are as for [`apply`](Self::apply).
    ///
    /// The result of a discard knows the earlier states. In another selection, only messages without an error count as
    /// waiting, unless you [say otherwise](Selection::discarded_from). Messages that may have effects always become
    /// dead letters.
    ///
    /// Stores do not keep the time for which a discarded message waited. So it is **due at once**, even if it was
    /// delayed, and its attempts start again at 1. To let nothing run, apply [`PendingChange::Restore`] instead. A dead
    /// letter that blocked its ordering key no longer does.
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

    /// Applies a change, and logs what the operator has `requested` for.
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

/// Reverses the messages of a discard. A second call brings back their order.
fn reverse_if_discard(mut messages: Vec<Selected>, change: PendingChange) -> Vec<Selected> {
    if change == PendingChange::Discard {
        messages.reverse();
    }
    messages
}

/// Batches start small, so that progress and errors show at once. But messages with ordering keys stay together: if
/// they were selected by their ids and have the same time, only the store knows their order.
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
