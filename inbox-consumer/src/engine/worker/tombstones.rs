//! Fails the tombstones whose [assumed ordering key](crate::engine::options::tombstones) may be wrong, or whose key
//! is a [placeholder](crate::engine::options::own_key).

use inbox_core::{PendingState, Result, ScanPage, Transactions};

use crate::broker::publisher::looks_enqueued;
use crate::engine::job::{Job, Origin, ParkReason, Task};
use crate::engine::options::Options;
use crate::engine::options::tombstones::{is_tombstone, unknown_key_error};
use crate::engine::parts::Shard;
use crate::engine::store::with_store_timeout;
use crate::panics::{Callback, catch_panic};

const PAGE_SIZE: u32 = 200;

/// A page includes the headers of messages below this size. Each larger message needs a lookup.
const MAX_INLINE_BYTES: u32 = 16 << 10;

/// Checks only deliveries, so that an operator can retry a tombstone's dead letter. An error stops the consumer.
pub(super) async fn check(options: &Options, shard: &Shard, jobs: &mut [Job]) -> Result<()> {
    let assumed = |job: &Job| {
        options
            .tombstone_keys
            .as_ref()
            .filter(|keys| keys.has_assumed_key(job.message()))
    };
    let own = |job: &Job| {
        options
            .own_key
            .as_ref()
            .filter(|_| job.key().is_some() && !options.ignores(job.message()))
    };
    let needs_check = |job: &&mut Job| {
        job.origin != Origin::Store
            && matches!(
                job.task,
                Task::Handle | Task::JoinBacklog | Task::Park(ParkReason::Suspect | ParkReason::Unattempted)
            )
            && is_tombstone(job.message())
            && (assumed(job).is_some() || own(job).is_some())
    };
    let tombstones: Vec<&mut Job> = jobs.iter_mut().filter(needs_check).collect();
    if tombstones.is_empty() {
        return Ok(());
    }
    shard.health.retry(|| compare_stored(options, shard)).await?;
    for job in tombstones {
        let (message, key) = (job.message(), job.key());
        if assumed(job).is_some_and(|keys| keys.is_wrong(message, key))
            || own(job)
                .zip(key)
                .is_some_and(|(own, key)| own.is_placeholder(&message.subject, key))
        {
            job.task = Task::Fail(unknown_key_error());
            // The wrong key may belong to an unrelated entity.
            job.pending.blocks_key = false;
        }
    }
    Ok(())
}

/// Compares the keys of the messages that were stored since the last call. The message that a tombstone must wait for
/// may have been parked before this process started, or by the previous owner of its partition.
async fn compare_stored(options: &Options, shard: &Shard) -> Result<()> {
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
            if let (Some(keys), Some(current_key)) = (&options.tombstone_keys, &options.ordering_key) {
                keys.compare_stored(message, key, current_key);
            }
            if let Some(own) = &options.own_key {
                // A message that makes the function panic cannot serve as a sample.
                let _ = catch_panic(Callback::OrderingKey, || own.read(message));
            }
        }
        let is_last_page = page.len() < PAGE_SIZE as usize;
        *last = page.pop().or(last.take());
        if is_last_page {
            return Ok(());
        }
    }
}
