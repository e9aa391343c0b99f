//! Fails the tombstones whose [assumed ordering key](crate::engine::options::tombstones) may be wrong.

use inbox_core::{PendingState, Result, ScanPage, Transactions};

use crate::broker::publisher::looks_enqueued;
use crate::engine::job::{Job, Origin, ParkReason, Task};
use crate::engine::options::Options;
use crate::engine::options::tombstones::{TombstoneKeys, unknown_key_error};
use crate::engine::parts::Shard;
use crate::engine::store::with_store_timeout;

const PAGE_SIZE: u32 = 200;

/// A page includes the headers of messages below this size. Each larger message needs a lookup.
const MAX_INLINE_BYTES: u32 = 16 << 10;

/// Checks only deliveries, so that an operator can retry a tombstone's dead letter. An error stops the consumer.
pub(super) async fn check(options: &Options, keys: &TombstoneKeys, shard: &Shard, jobs: &mut [Job]) -> Result<()> {
    let needs_check = |job: &&mut Job| {
        job.origin != Origin::Store
            && matches!(
                job.task,
                Task::Handle | Task::Park(ParkReason::Suspect | ParkReason::Unattempted)
            )
            && keys.has_assumed_key(job.message())
    };
    let tombstones: Vec<&mut Job> = jobs.iter_mut().filter(needs_check).collect();
    if tombstones.is_empty() {
        return Ok(());
    }
    shard.health.retry(|| compare_stored(options, keys, shard)).await?;
    for job in tombstones {
        if job.key().is_none() || keys.have_differed(&job.message().subject) {
            job.task = Task::Fail(unknown_key_error());
        }
    }
    Ok(())
}

/// Compares the keys of the messages that were stored since the last call. The message that a tombstone must wait for
/// may have been parked before this process started, or by the previous owner of its partition.
async fn compare_stored(options: &Options, keys: &TombstoneKeys, shard: &Shard) -> Result<()> {
    let inbox = &shard.inbox;
    let Some(store) = inbox.store().pending() else {
        return Ok(());
    };
    let mut last = shard.last_compared.lock().await;
    loop {
        let page = ScanPage::new(None, last.as_ref(), PAGE_SIZE).whole_below(MAX_INLINE_BYTES);
        let mut page = with_store_timeout(inbox, store.scan_pending(inbox.group(), page)).await?;
        for scanned in &page {
            let pending = &scanned.pending;
            let is_relevant = pending.state != PendingState::Discarded && !looks_enqueued(&pending.message);
            let Some(key) = pending.ordering_key.as_ref().filter(|_| is_relevant) else {
                continue;
            };
            let found = if scanned.is_whole {
                None
            } else {
                with_store_timeout(inbox, store.find_pending(&pending.key())).await?
            };
            let message = &found.as_ref().unwrap_or(pending).message;
            // A message with the default key belongs to a route that does not read its key from the payload.
            if options.key_scope.and_then(|scope| scope.ordering_key(message)).as_ref() != Some(key) {
                keys.compare(message, key);
            }
        }
        let is_last_page = page.len() < PAGE_SIZE as usize;
        *last = page.pop().or(last.take());
        if is_last_page {
            return Ok(());
        }
    }
}
