//! Implements [`Upkeep::purge`] on top of a store's function that purges one page of one group's records.
//!
//! That is all that [`Inbox`](crate::Inbox) needs. This module adds support for callers that purge all groups at once,
//! or that pass no cursor between calls.

use crate::error::Result;
use crate::message::ConsumerGroup;
use crate::store::Upkeep;
use crate::store::types::{Purge, PurgeCursor, Purged};

/// Implements [`Upkeep::purge`] using `step`, which purges one page of a group's records, starting at a cursor.
///
/// # Errors
///
/// Returns the errors of `step` and of [`Upkeep::groups`].
pub async fn purge_in_steps<F: Future<Output = Result<Purged>>>(
    store: &impl Upkeep,
    purge: &Purge,
    step: impl Fn(ConsumerGroup, Option<PurgeCursor>) -> F,
) -> Result<Purged> {
    match &purge.group {
        Some(group) if purge.follows_cursors => step(group.clone(), purge.cursor).await,
        Some(group) => until_deleted(group, purge.cursor, &step).await,
        None => {
            // Purge all groups. The cursor has no field for the group, so we cannot resume where the last call stopped.
            // Each call starts at the first group, and returns as soon as it has deleted something. The caller then
            // calls again.
            for group in store.groups().await?.iter().chain([&ConsumerGroup::internal()]) {
                let removed = until_deleted(group, None, &step).await?.removed;
                if removed > 0 {
                    return Ok(Purged::new(removed, true));
                }
            }
            Ok(Purged::default())
        }
    }
}

/// Runs purge steps until a step deletes a record, no records remain to delete, or the cursor stops advancing.
async fn until_deleted<F: Future<Output = Result<Purged>>>(
    group: &ConsumerGroup,
    mut cursor: Option<PurgeCursor>,
    step: impl Fn(ConsumerGroup, Option<PurgeCursor>) -> F,
) -> Result<Purged> {
    loop {
        let purged = step(group.clone(), cursor).await?;
        let advances = purged.cursor.is_some() && purged.cursor != cursor;
        if purged.removed > 0 || !purged.more || !advances {
            return Ok(purged);
        }
        cursor = purged.cursor;
    }
}
