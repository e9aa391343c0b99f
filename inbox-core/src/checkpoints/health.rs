//! Reports problems that a group's checkpoints reveal, for health checks and purges.

use std::collections::BTreeSet;
use std::time::Duration;

use super::CheckpointTable;
use super::shards::Shards;
use crate::inbox::Inbox;
use crate::message::ConsumerGroup;
use crate::store::InboxStore;
use crate::store::types::Health;

/// How long a checkpoint may go without an update before we warn that it is abandoned. We warn only if purges are
/// keeping old records for that checkpoint.
const ABANDONED_AFTER: Duration = Duration::from_secs(24 * 60 * 60);

const ABANDONED_REMEDY: &str = "start its consumer, and let it catch up. If you will not read this partition again, run \
                              `inbox checkpoints release` with this `--group`";

impl<S: InboxStore> Inbox<S> {
    /// Logs a warning if an abandoned checkpoint keeps purges from deleting the group's records. Ignores store errors,
    /// because the calling purge reports those itself.
    pub(crate) async fn warn_if_checkpoint_abandoned(&self, group: &ConsumerGroup) {
        let shards = Shards::of(self.store());
        if let Some(problem) = describe_abandoned(&shards.tables(group).await.unwrap_or_default(), group) {
            tracing::warn!(
                code = "checkpoint_abandoned",
                %group, reason = problem,
                help = format!(
                    "No data is at risk yet. `reason` names the partition. To fix this, {ABANDONED_REMEDY}. After a \
                     release, reading that partition again can create dead letters, or repeat effects if checkpoints \
                     are off."
                ),
                "a partition's checkpoint has had no consumer for a day; newer records cannot be purged, so the table \
                 grows"
            );
        }
    }
}

/// Adds a warning to `health` for each of these problems:
///
/// - Purges keep old records for a checkpoint that no consumer updates any more.
/// - The group's consumers read different topics or queues.
pub(crate) fn report(tables: &[CheckpointTable<'_>], group: &ConsumerGroup, health: &mut Health) {
    if let Some(problem) = describe_abandoned(tables, group) {
        health.warning(problem, ABANDONED_REMEDY);
    }
    let mut sources = BTreeSet::new();
    for table in tables {
        let notes = table.notes().unwrap_or_default();
        sources.extend(notes.current_sources(table.now()).map(String::from));
    }
    if sources.len() > 1 {
        health.warning(
            format!(
                "consumers of the group {group} read different sources ({}), so a message whose id another source \
                 has used is skipped or becomes a dead letter",
                Vec::from_iter(sources).join("; ")
            ),
            "unless ids are unique across the sources, give each source its own consumer group",
        );
    }
}

/// Returns a warning if purges are keeping old records for a checkpoint that no consumer has updated for
/// [`ABANDONED_AFTER`]. If there are several such checkpoints, names the least recently updated.
fn describe_abandoned(tables: &[CheckpointTable<'_>], group: &ConsumerGroup) -> Option<String> {
    let blocking_purge = tables
        .iter()
        .flat_map(|table| table.blocking_purge().map(move |(_, checkpoint)| (table, checkpoint)));
    let (table, oldest) = blocking_purge.min_by_key(|(_, checkpoint)| checkpoint.last_active_at())?;
    let since = humantime::format_rfc3339_seconds(oldest.last_active_at());
    (table.age_of(oldest.last_active_at()) > ABANDONED_AFTER).then(|| {
        format!(
            "purges keep all newer records of the group {group}, because no consumer has updated the unfinished \
             checkpoint of {} in {} since {since}",
            oldest.subscription, oldest.partition
        )
    })
}
