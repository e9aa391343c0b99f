//! Notices a restore of the records that has left newer checkpoints in place. These would skip messages without effects.
//!
//! The *witness* is the record of a recently finished message. Purges delete the oldest records first, so only a restore
//! removes it and leaves a much older canary.

use std::time::Duration;

use inbox_core::Result;
use inbox_core::for_consumers::{Canary, CheckpointTable, GroupNotes};
use inbox_core::operators::Ranges;

use super::keeper::Setup;
use crate::options::YEAR;

/// A purge deletes records that are closer together than this in any order.
const PURGE_DISORDER: Duration = Duration::from_secs(120);

/// Returns the witness of the most recently finished anchor, if it has a record in this shard.
pub(super) async fn newest(setup: &Setup, table: &CheckpointTable<'_>) -> Result<Option<Canary>> {
    let checkpoints = table.checkpoints()?;
    let finished = checkpoints.iter().filter_map(|checkpoint| {
        let mut anchors = checkpoint.anchor.into_iter().chain(checkpoint.checked_anchor);
        anchors.find(|anchor| anchor.position < checkpoint.next)
    });
    let ids: Vec<_> = finished.map(|anchor| anchor.id()).collect();
    let records = setup.store.times_of(&ids).await?;
    Ok(records
        .into_iter()
        .max_by_key(|(_, at)| *at)
        .map(|(id, at)| Canary::of(id, at)))
}

/// Empties the checkpoints if no purge explains a missing witness. Returns `false` if another consumer has changed one.
pub(super) async fn check(setup: &Setup, table: &mut CheckpointTable<'_>, notes: &mut GroupNotes) -> Result<bool> {
    let Some(witness) = notes.witness else { return Ok(true) };
    if setup.store.missing(&[witness.id().into()]).await?.is_empty() {
        return Ok(true);
    }
    notes.witness = None;
    // Where records expire, older ones can be from a time with a longer retention.
    if setup
        .retention
        .is_some_and(|retention| witness.at + retention.min(YEAR) <= table.now())
    {
        return Ok(true);
    }
    // After the look at the witness, so that a purge in between has deleted these, too.
    let older = notes
        .canaries
        .iter()
        .filter(|canary| canary.at + PURGE_DISORDER < witness.at);
    let older: Vec<_> = older.map(|canary| canary.id().into()).collect();
    if setup.store.missing(&older).await?.len() == older.len() || table.forgotten().await?.contains(&witness.id()) {
        return Ok(true);
    }
    let group = setup.store.group();
    setup.counts.unchecked(group, 1);
    tracing::error!(
        %group, message_id = %witness.id(), processed_at = %humantime::format_rfc3339_seconds(witness.at),
        "a recent record is gone although older ones remain, so the database was restored without its checkpoints; they begin \
         again. Rewind the group to the time of the backup, and the missing messages are processed"
    );
    for mut checkpoint in table.checkpoints()? {
        (checkpoint.finished, checkpoint.anchor, checkpoint.checked_anchor) = (Ranges::default(), None, None);
        checkpoint.renew_generation();
        if !table.write(&checkpoint).await? {
            return Ok(false);
        }
    }
    Ok(true)
}
