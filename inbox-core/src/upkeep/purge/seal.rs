//! Keeps purges from deleting the [seal](crate::Checkpoint::sealed_at). Consumers take a missing seal to mean that
//! someone has wiped the records, and then stop skipping replayed messages.

use std::time::Duration;

use crate::checkpoints::CheckpointTable;
use crate::error::{ErrorKind, Result};
use crate::message::{ConsumerGroup, Key};
use crate::store::types::Purge;
use crate::store::{Upkeep, from_ticks, to_ticks};

/// The precision that `Checkpoints::redate_record` requires.
const PRECISION: Duration = Duration::from_millis(1);

/// How long a purge step may take to reach the store, which computes the cutoff only then.
const STEP_DELAY: Duration = Duration::from_secs(5);

/// Moves the seal's timestamp forward if the next step of `purge` could delete the seal.
pub(super) async fn keep_seal(
    store: &impl Upkeep,
    group: &ConsumerGroup,
    table: &CheckpointTable<'_>,
    purge: &Purge,
) -> Result<()> {
    let cutoff = purge.cutoff(table.now() + STEP_DELAY);
    let (Some(checkpoints), Some(required), Some(cutoff)) = (store.checkpoints(), table.sealed_at(), cutoff) else {
        return Ok(());
    };
    if cutoff <= required {
        return Ok(());
    }
    let key = Key::new(group.clone(), CheckpointTable::seal_id());
    let redate = async {
        let sealed_at = store.find(&key).await?.and_then(|seal| seal.processed_at);
        let new = from_ticks(to_ticks(cutoff.max(table.now()), PRECISION) + 1, PRECISION);
        // A seal that is older than a checkpoint reveals a restore of the records. Redating it would hide the restore.
        match sealed_at.filter(|time| (required..cutoff).contains(time)).zip(new) {
            Some((expected, new)) => checkpoints.redate_record(&key, expected, new).await.map(drop),
            None => Ok(()),
        }
    };
    match redate.await {
        // Losing the seal is safe: a replay then causes dead letters instead of being skipped.
        Err(error) if error.kind() == ErrorKind::Denied => Ok(()),
        result => result,
    }
}
