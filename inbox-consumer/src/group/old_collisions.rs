//! [`CollisionLookups`]: decides at startup for how long batches must look up their collision ids.
//!
//! Version 0.1 dead-lettered a reused id without redating the first message's record. Once such a dead letter has been
//! retried, its record looks like any other. In a group that ran before the upgrade, we must therefore assume that
//! there are some, for as long as their duplicates can arrive.

use std::time::Duration;

use async_trait::async_trait;
use inbox_core::for_consumers::state::{GroupState, OldCollisions, is_refusal};
use inbox_core::{Result, Transactions};
use tokio::time::{Instant, timeout};

use crate::engine::extension::Extension;
use crate::engine::parts::reused_ids::Lookups;
use crate::engine::parts::{Parts, Shard};
use crate::engine::store::is_out_of_space;
use crate::group::history::GroupHistory;
use crate::group::retention::Retention;

/// How long duplicates can arrive, if neither the consumer nor the store has a retention period that says so.
const ASSUMED_RETENTION: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// How long the search for the group's history may delay its first start.
const HISTORY_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct CollisionLookups;

#[async_trait]
impl Extension for CollisionLookups {
    async fn check_shard(&self, parts: &Parts, shard_index: usize) -> Result<()> {
        let shard = &parts.shards[shard_index];
        if !shard.reused_ids.looks_up_collisions() {
            return Ok(());
        }
        let retention = Retention::of(&parts.options, shard);
        let decide = || async {
            match lookups(shard, retention.as_ref()).await {
                Err(error) if is_refusal(&error) || is_out_of_space(&shard.inbox, &error) => Ok(Lookups::Always),
                decided => decided,
            }
        };
        shard.reused_ids.set_lookups(shard.health.retry(decide).await?);
        Ok(())
    }
}

async fn lookups(Shard { inbox, .. }: &Shard, retention: Option<&Retention<'_>>) -> Result<Lookups> {
    let state = GroupState::of(inbox);
    let (old_collisions, now) = loop {
        let read = state.read::<OldCollisions>().await?;
        if let Some(stored) = read.get()? {
            break (stored, read.now());
        }
        // An unknown history only costs lookups, whereas retrying a search that keeps failing would prevent the start.
        let found = match timeout(HISTORY_TIMEOUT, GroupHistory::load(inbox, retention)).await {
            Ok(Ok(GroupHistory::New)) => OldCollisions::None,
            _ => OldCollisions::Before(read.now()),
        };
        if state.write(&read, Some(&found)).await? {
            break (found, read.now());
        }
    };
    let OldCollisions::Before(upgrade) = old_collisions else {
        return Ok(Lookups::Never);
    };
    let period = retention
        .map(Retention::duration)
        .or(inbox.store().retention(inbox.group()));
    let elapsed = now.duration_since(upgrade).unwrap_or_default();
    let remaining = period.unwrap_or(ASSUMED_RETENTION).saturating_sub(elapsed);
    if remaining.is_zero() {
        return Ok(Lookups::Never);
    }
    tracing::info!(
        group = %inbox.group(), ?remaining,
        "this group may have run with version 0.1, so batches start with an extra lookup for one retention period"
    );
    Ok(Instant::now()
        .checked_add(remaining)
        .map_or(Lookups::Always, Lookups::Until))
}
