//! Shows, releases and resets checkpoints, and makes `forget` and `check` respect them.

use std::collections::BTreeSet;
use std::mem;
use std::time::Duration;

use super::CheckpointTable;
use crate::{Checkpoint, Checkpoints, ConsumerGroup, Error, ErrorKind, Health, Inbox, InboxStore, MessageId, Result};

/// `check` and purges report an unfinished checkpoint that nobody has continued for this long.
const NEGLECTED: Duration = Duration::from_secs(24 * 60 * 60);

const NEGLECT_REMEDY: &str = "start its consumer, and let it catch up. If you will not read this partition again, run \
                              `inbox checkpoints release` with this `--group`";

/// How often a change is tried beside consumers that write the same rows.
const ATTEMPTS: usize = 20;

/// The checkpoints of each shard of a store. A store without shards counts as one, unless it keeps no checkpoints.
pub(crate) struct Shards<'s> {
    whole: Option<&'s dyn Checkpoints>,
    several: Vec<Box<dyn Checkpoints + 's>>,
}

impl<'s> Shards<'s> {
    pub(crate) fn of(store: &'s impl InboxStore) -> Self {
        let whole = store.checkpoints();
        let several = whole.map(Checkpoints::per_shard).unwrap_or_default();
        Self { whole, several }
    }

    pub(crate) fn each(&self) -> Vec<&dyn Checkpoints> {
        if self.several.is_empty() {
            return self.whole.into_iter().collect();
        }
        self.several.iter().map(|shard| &**shard).collect()
    }

    /// Reads the [table](read_table) of each shard that has one.
    pub(crate) async fn tables<'t>(&'t self, group: &'t ConsumerGroup) -> Result<Vec<CheckpointTable<'t>>> {
        let mut tables = Vec::new();
        for shard in self.each() {
            tables.extend(read_table(shard, group).await?);
        }
        Ok(tables)
    }
}

/// # For operators: checkpoints
impl<S: InboxStore> Inbox<S> {
    /// Returns the group's checkpoints, by subscription and partition. There are none if the store, or this database, keeps
    /// no checkpoints. Cancel safe.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Checkpoints::read_checkpoints`](crate::Checkpoints::read_checkpoints).
    pub async fn checkpoints(&self) -> Result<Vec<Checkpoint>> {
        let (shards, mut all) = (Shards::of(self.store()), Vec::new());
        for shard in shards.each() {
            if let Some(table) = unless_missing(CheckpointTable::read(shard, &self.group).await)? {
                all.extend(table.checkpoints()?);
            }
        }
        all.sort_by(|a, b| (&a.subscription, &a.partition).cmp(&(&b.subscription, &b.partition)));
        Ok(all)
    }

    /// Lets purges stop [waiting](Self::purge_delay) for the group's checkpoints that no consumer has continued for
    /// `older_than`, and returns their number. Use it after you have stopped reading a topic, or renamed a subscription.
    ///
    /// A replay still skips what they cover. **Their other messages can be processed again** once the records are purged, and
    /// the consumer warns of that. A consumer that continues a checkpoint makes purges wait again. If you drop the future,
    /// only some may be released.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`reset_checkpoints`](Self::reset_checkpoints).
    pub async fn release_checkpoints(&self, older_than: Duration) -> Result<usize> {
        let (shards, mut released) = (Shards::of(self.store()), 0);
        for shard in shards.each() {
            released += release(shard, &self.group, older_than).await?;
        }
        Ok(released)
    }

    /// Deletes the group's checkpoints, and returns their number. **A replay then processes every message again whose
    /// record is purged**, and commits that were lost before are not found.
    ///
    /// Running consumers begin new checkpoints where they are. If you drop the future, some checkpoints may remain.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Checkpoints`](crate::Checkpoints), and [`ErrorKind::Conflict`] if consumers keep changing a
    /// checkpoint faster than it can be deleted.
    pub async fn reset_checkpoints(&self) -> Result<usize> {
        self.reset_checkpoints_of(&self.group).await
    }

    pub(crate) async fn reset_checkpoints_of(&self, group: &ConsumerGroup) -> Result<usize> {
        let (shards, mut count) = (Shards::of(self.store()), 0);
        // A shard that is down should stop the reset before it has changed the others.
        shards.tables(group).await?;
        for shard in shards.each() {
            count += reset(shard, group).await?;
        }
        Ok(count)
    }

    /// Keeps checkpoints from skipping a message. Any shard may be its own, and may take over the others' checkpoints.
    pub(crate) async fn mark_forgotten(&self, id: MessageId) -> Result<()> {
        let shards = Shards::of(self.store());
        let tables = shards.tables(&self.group).await?;
        if tables.iter().all(|table| table.checkpoint_names().is_empty()) {
            return Ok(());
        }
        for table in &tables {
            mark_forgotten(table, id).await?;
        }
        Ok(())
    }

    /// Says why a group's records pile up. The purge itself reports a store that fails.
    pub(crate) async fn warn_of_neglect(&self, group: &ConsumerGroup) {
        let shards = Shards::of(self.store());
        if let Some(neglect) = neglect(&shards.tables(group).await.unwrap_or_default(), group) {
            tracing::warn!(%group, "{neglect}; {NEGLECT_REMEDY}");
        }
    }
}

/// The table lacks the parts of large checkpoints.
pub(crate) async fn read_table<'s>(
    shard: &'s dyn Checkpoints,
    group: &'s ConsumerGroup,
) -> Result<Option<CheckpointTable<'s>>> {
    unless_missing(CheckpointTable::read_without_parts(shard, group).await)
}

async fn release(shard: &dyn Checkpoints, group: &ConsumerGroup, older_than: Duration) -> Result<usize> {
    let mut released = 0;
    for _ in 0..ATTEMPTS {
        let Some(mut table) = read_table(shard, group).await? else {
            return Ok(released);
        };
        let left = table
            .awaited()
            .filter(|(_, one)| table.age_of(one.continued_at()) >= older_than);
        let left: Vec<String> = left.map(|(name, _)| name.clone()).collect();
        if left.is_empty() {
            return Ok(released);
        }
        for name in left {
            released += usize::from(table.release(name).await?);
        }
    }
    Err(keeps_changing())
}

async fn reset(shard: &dyn Checkpoints, group: &ConsumerGroup) -> Result<usize> {
    let Some(first) = read_table(shard, group).await? else {
        return Ok(0);
    };
    // Later parts may be those of new checkpoints.
    let (parts, mut left) = (first.all_parts().await?, first.checkpoint_names());
    let count = left.len();
    for _ in 0..ATTEMPTS {
        let Some(mut table) = read_table(shard, group).await? else {
            return Ok(0);
        };
        for name in mem::take(&mut left) {
            if !table.reset(name.clone()).await? {
                left.push(name);
            }
        }
        if left.is_empty() {
            return table.delete_parts(&parts).await.map(|()| count);
        }
    }
    Err(keeps_changing())
}

async fn mark_forgotten(table: &CheckpointTable<'_>, id: MessageId) -> Result<()> {
    for _ in 0..ATTEMPTS {
        if table.set_forgotten(id, true).await? {
            return Ok(());
        }
    }
    Err(keeps_changing())
}

/// Adds what the checkpoints of all shards say about a group's consumers to the result of a check.
pub(crate) fn report(tables: &[CheckpointTable<'_>], group: &ConsumerGroup, health: &mut Health) {
    if let Some(neglect) = neglect(tables, group) {
        health.warning(neglect, NEGLECT_REMEDY);
    }
    let mut sources = BTreeSet::new();
    for table in tables {
        let notes = table.notes().unwrap_or_default();
        sources.extend(notes.current_sources(table.now()).map(String::from));
    }
    if sources.len() > 1 {
        health.warning(
            format!(
                "consumers of the group {group} read different sources ({}), so each retries the other's messages with its \
                 own handler",
                Vec::from_iter(sources).join("; ")
            ),
            "unless the handlers are the same, give each a group of its own",
        );
    }
}

/// Describes the oldest checkpoint that purges wait for, if it is [`NEGLECTED`].
fn neglect(tables: &[CheckpointTable<'_>], group: &ConsumerGroup) -> Option<String> {
    let awaited = tables
        .iter()
        .flat_map(|table| table.awaited().map(move |(_, one)| (table, one)));
    let (table, oldest) = awaited.min_by_key(|(_, one)| one.continued_at())?;
    let since = humantime::format_rfc3339_seconds(oldest.continued_at());
    (table.age_of(oldest.continued_at()) > NEGLECTED).then(|| {
        format!(
            "purges keep all newer records of the group {group}, because no consumer has continued the unfinished checkpoint \
             of {} in {} since {since}",
            oldest.subscription, oldest.partition
        )
    })
}

/// Returns `None` if the database keeps no checkpoints.
fn unless_missing(table: Result<CheckpointTable<'_>>) -> Result<Option<CheckpointTable<'_>>> {
    match table {
        Err(error) if matches!(error.kind(), ErrorKind::Schema | ErrorKind::Unsupported) => Ok(None),
        table => table.map(Some),
    }
}

/// Lets a user without the privileges for checkpoints do what it could do without them.
pub(crate) fn warn_if_denied<T>(result: Result<T>) -> Result<()> {
    match result {
        Err(error) if error.kind() == ErrorKind::Denied => {
            let error = format!("{error:#}");
            tracing::warn!(
                error,
                "cannot change the checkpoints, so consumers that have them still skip a replay"
            );
            Ok(())
        }
        result => result.map(drop),
    }
}

fn keeps_changing() -> Error {
    Error::new(
        ErrorKind::Conflict,
        "the checkpoints keep changing; try again, or stop the group's consumers",
    )
}
