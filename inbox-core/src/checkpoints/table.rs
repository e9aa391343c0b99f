//! [`CheckpointTable`]: reads and writes a group's rows in the checkpoint table.

use std::collections::{BTreeSet, HashSet};
use std::fmt;
use std::time::{Duration, SystemTime};

use serde::de::DeserializeOwned;
use uuid::Uuid;

use super::json::to_json;
use super::parts::{self, CheckpointParts, PartId};
use super::stalls::{StallContext, StallReason};
use super::{Checkpoint, DatabaseName, GroupNotes};
use crate::error::{Error, ErrorKind, Result};
use crate::message::{ConsumerGroup, MessageId};
use crate::store::{CheckpointRows, Checkpoints};

/// The common name prefix of the rows that [`CheckpointTable`] loads in a single request.
const STATE_PREFIX: &str = "state/";
const CHECKPOINT_PREFIX: &str = "state/log/";
const NOTES_ROW: &str = "state/notes";
const DATABASE_NAME_ROW: &str = "state/name";
const RESET_PREFIX: &str = "state/reset/";
const FORGOTTEN_PREFIX: &str = "forgotten/";

/// The maximum number of attempts to read large checkpoints while consumers keep replacing their overflow rows.
const ATTEMPTS: usize = 20;

const SEAL_ID: Uuid = Uuid::from_u128(0x5d0c_7a1e_93b4_4f6a_8c27_e1b0_6f4d_92a4);

/// A snapshot of a group's rows in the checkpoint table, kept up to date with the writes made through it.
///
/// Every write is a compare-and-swap. It returns `false` if someone else has changed the row, or if the database's
/// [timeline](CheckpointRows::timeline) has changed, as it does after a failover. All methods are cancel safe.
pub struct CheckpointTable<'s> {
    store: &'s dyn Checkpoints,
    group: &'s ConsumerGroup,
    read: CheckpointRows,
    parts: CheckpointParts,
}

#[allow(clippy::missing_errors_doc, reason = "`read` describes the errors of all methods")]
impl<'s> CheckpointTable<'s> {
    /// Reads a group's checkpoints and its [`GroupNotes`].
    ///
    /// # Errors
    ///
    /// All methods return the errors of [`Checkpoints`], and [`ErrorKind::Schema`] for a row that cannot be parsed.
    pub async fn read(store: &'s dyn Checkpoints, group: &'s ConsumerGroup) -> Result<Self> {
        Self::read_again(store, group, CheckpointParts::default()).await
    }

    /// Like [`read`](Self::read), but reuses the overflow rows that an earlier snapshot has cached (its
    /// [`parts`](Self::parts)) instead of fetching them again.
    pub async fn read_again(
        store: &'s dyn Checkpoints,
        group: &'s ConsumerGroup,
        parts: CheckpointParts,
    ) -> Result<Self> {
        let mut table = Self::read_without_parts(store, group).await?;
        table.parts = parts;
        for _ in 0..ATTEMPTS {
            if table.read_parts().await? {
                return Ok(table);
            }
            let read = store.read_checkpoints(group, STATE_PREFIX).await?;
            // An overflow row is missing. If no checkpoint has changed since our last read, a concurrent write cannot
            // be the cause: the checkpoint is corrupt, and retrying would not help.
            if read.rows == table.read.rows {
                return Ok(table);
            }
            table.read = read;
        }
        Err(Error::new(
            ErrorKind::Conflict,
            "the checkpoints change faster than they can be read; try again",
        ))
    }

    /// Reads only the main row of each checkpoint. A large checkpoint keeps most of its position ranges in
    /// [overflow rows](super::parts), so those ranges are missing from the result.
    pub(crate) async fn read_without_parts(store: &'s dyn Checkpoints, group: &'s ConsumerGroup) -> Result<Self> {
        let read = store.read_checkpoints(group, STATE_PREFIX).await?;
        let parts = CheckpointParts::default();
        Ok(Self {
            store,
            group,
            read,
            parts,
        })
    }

    /// Like [`read_without_parts`](Self::read_without_parts), but uses `all`, an earlier read of all the group's rows,
    /// instead of querying the store.
    pub(crate) fn from_rows(store: &'s dyn Checkpoints, group: &'s ConsumerGroup, all: &CheckpointRows) -> Self {
        Self {
            store,
            group,
            read: all.starting_with(STATE_PREFIX),
            parts: CheckpointParts::default(),
        }
    }

    /// Fetches the overflow rows that the checkpoints reference, and evicts unreferenced ones from the cache. Returns
    /// `false` if a referenced row does not exist.
    async fn read_parts(&mut self) -> Result<bool> {
        loop {
            let rows = self.checkpoint_rows();
            let referenced: HashSet<_> = rows.flat_map(|(_, row)| self.parts.referenced_by(Some(row))).collect();
            let unread: Vec<_> = referenced.iter().filter(|id| !self.parts.0.contains_key(id)).collect();
            if unread.is_empty() {
                self.parts.0.retain(|id, _| referenced.contains(id));
                return Ok(true);
            }
            for &id in unread {
                let read = self.store.read_checkpoints(self.group, &id.row_name()).await?;
                let Some(text) = read.rows.into_values().next() else {
                    return Ok(false);
                };
                self.parts.0.insert(id, text.into());
            }
        }
    }

    /// Returns the cached overflow rows of checkpoints that are too large for a single row.
    pub const fn parts(&self) -> &CheckpointParts {
        &self.parts
    }

    /// Returns the id of the [seal](Checkpoint::sealed_at). The id is the same in every group.
    pub fn seal_id() -> MessageId {
        MessageId::from_uuid(SEAL_ID).unwrap_or_else(|_| unreachable!("only zero is invalid"))
    }

    /// Returns the newest timestamp of the [seal](Checkpoint::sealed_at) that any checkpoint stores.
    pub(crate) fn sealed_at(&self) -> Option<SystemTime> {
        let sealed_at = |(name, _): (&String, _)| self.parse::<Checkpoint>(name).ok()??.sealed_at;
        self.checkpoint_rows().filter_map(sealed_at).max()
    }

    /// Returns when the table was read, by the store's clock.
    pub const fn now(&self) -> SystemTime {
        self.read.now
    }

    /// Returns when the table was read, by the store's clock, or `None` if that clock is simulated.
    pub(crate) fn real_time(&self) -> Option<SystemTime> {
        self.read.real_time()
    }

    /// Returns the store's [timeline](CheckpointRows::timeline) when the table was read. The value changes whenever the
    /// database may have lost commits.
    pub fn timeline(&self) -> &str {
        &self.read.timeline
    }

    /// Returns all checkpoints, sorted by subscription and partition.
    pub fn checkpoints(&self) -> Result<Vec<Checkpoint>> {
        let parsed = self
            .checkpoint_rows()
            .filter_map(|(name, _)| self.load_with_parts(name).transpose());
        let mut all: Vec<Checkpoint> = parsed.collect::<Result<_>>()?;
        all.sort_by(|a, b| (&a.subscription, &a.partition).cmp(&(&b.subscription, &b.partition)));
        Ok(all)
    }

    /// Returns a subscription's checkpoint for one partition, if it exists.
    pub fn checkpoint(&self, subscription: &str, partition: &str) -> Result<Option<Checkpoint>> {
        self.load_with_parts(&checkpoint_row_name(subscription, partition))
    }

    /// Creates or replaces a checkpoint.
    pub async fn write(&mut self, checkpoint: &Checkpoint) -> Result<bool> {
        let name = checkpoint_row_name(&checkpoint.subscription, &checkpoint.partition);
        let before = self.parts_of(&name);
        let parts::Split { row, new } = self.parts.split(checkpoint, &before)?;
        let mut touched = before;
        let mut is_written = true;
        for (id, text) in new {
            is_written = self.swap_part(id, None, Some(&text)).await?;
            if !is_written {
                break;
            }
            self.parts.0.insert(id, text);
            touched.insert(id);
        }
        is_written = is_written && self.swap(name.clone(), Some(row)).await?;
        for id in touched.difference(&self.parts_of(&name)) {
            // Delete the overflow rows that the checkpoint no longer references. This is best effort: an orphaned row
            // is harmless, and `Inbox::reset_checkpoints` deletes it.
            let Some(text) = self.parts.0.remove(id) else { continue };
            if self.swap_part(*id, Some(&text), None).await.is_err() {
                break;
            }
        }
        Ok(is_written)
    }

    /// Deletes a checkpoint's main row. Any overflow rows remain until the group's checkpoints are reset.
    #[doc(hidden)]
    pub async fn remove(&mut self, checkpoint: &Checkpoint) -> Result<bool> {
        self.swap(
            checkpoint_row_name(&checkpoint.subscription, &checkpoint.partition),
            None,
        )
        .await
    }

    #[doc(hidden)]
    pub fn database_name(&self) -> Result<Option<DatabaseName>> {
        self.parse(DATABASE_NAME_ROW)
    }

    #[doc(hidden)]
    pub async fn write_database_name(&mut self, name: &DatabaseName) -> Result<bool> {
        self.swap(DATABASE_NAME_ROW.into(), Some(to_json(name)?)).await
    }

    /// Returns the partitions whose checkpoints appear to be stuck while purges are keeping old records for them.
    #[doc(hidden)]
    pub fn stalled_partitions(&self) -> BTreeSet<String> {
        let context = self.stall_context();
        let stalled = self
            .blocking_purge()
            .filter(|(_, checkpoint)| context.stall_reason(checkpoint).is_some());
        stalled.map(|(_, checkpoint)| checkpoint.partition).collect()
    }

    /// Updates the list in `notes` of which checkpoints are stuck, and for how long.
    ///
    /// `active_for` is how long the caller has been consuming without a break. One call adds no more than this to a
    /// checkpoint's total, so that downtime does not count.
    #[doc(hidden)]
    pub fn count_stalls(&self, notes: &mut GroupNotes, active_for: Duration) {
        notes
            .stalls
            .count(self.blocking_purge(), self.stall_context(), active_for);
    }

    /// Finds the checkpoints that have been stuck for too long, and lets purges delete the old records that were being
    /// kept for them. Returns those checkpoints.
    pub(crate) async fn release_stalled(&mut self, retention: Duration) -> Result<Vec<(Checkpoint, StallReason)>> {
        let stalls = self.notes().unwrap_or_default().stalls;
        let context = self.stall_context();
        let overdue = self.blocking_purge().filter_map(|(name, checkpoint)| {
            let stall_reason = stalls.overdue(name, &checkpoint, context, retention)?;
            Some((name.clone(), checkpoint, stall_reason))
        });
        let mut released = Vec::new();
        for (name, checkpoint, stall_reason) in overdue.collect::<Vec<_>>() {
            let is_released = match stall_reason {
                StallReason::NoConsumer | StallReason::Gap => self.release(name).await?,
                StallReason::Survey => self.end_survey(name, &checkpoint).await?,
            };
            released.extend(is_released.then_some((checkpoint, stall_reason)));
        }
        Ok(released)
    }

    /// Cancels a checkpoint's [survey](super::Unsurveyed), because it is stuck. Purges may then delete the records that
    /// the survey was going to look up.
    ///
    /// We will never learn whether the remaining messages were processed. Their positions are added to `passed`, so
    /// that a replay treats them as possibly processed instead of new.
    async fn end_survey(&mut self, name: String, checkpoint: &Checkpoint) -> Result<bool> {
        let (Some(mut row), Some(unsurveyed)) = (self.parse::<serde_json::Map<_, _>>(&name)?, &checkpoint.unsurveyed)
        else {
            return Ok(false);
        };
        let passed = &checkpoint.passed;
        let unsurveyed = &unsurveyed.positions;
        let passed =
            serde_json::json!({"start": passed.start.min(unsurveyed.start), "end": passed.end.max(unsurveyed.end)});
        row.extend([
            ("passed".into(), passed),
            ("unsurveyed".into(), serde_json::Value::Null),
        ]);
        self.swap(name, Some(to_json(&row)?)).await
    }

    fn stall_context(&self) -> StallContext {
        StallContext {
            now: self.now(),
            checkpoint_count: self.checkpoint_rows().count(),
        }
    }

    /// Returns the group's [notes](GroupNotes), or an empty value if none is stored.
    pub fn notes(&self) -> Result<GroupNotes> {
        self.parse(NOTES_ROW).map(Option::unwrap_or_default)
    }

    /// Creates or replaces the notes.
    pub async fn write_notes(&mut self, notes: &GroupNotes) -> Result<bool> {
        self.swap(NOTES_ROW.into(), Some(to_json(notes)?)).await
    }

    /// Reads the ids of [forgotten](crate::Inbox::forget) messages. A consumer must not skip these messages, even if a
    /// checkpoint marks their positions as finished.
    pub async fn forgotten(&self) -> Result<HashSet<MessageId>> {
        let marks = self.store.read_checkpoints(self.group, FORGOTTEN_PREFIX).await?;
        let id = |name: &String| name.strip_prefix(FORGOTTEN_PREFIX)?.parse().ok();
        Ok(marks.rows.keys().filter_map(id).collect())
    }

    /// Adds or removes the "do not skip" row for a [forgotten](crate::Inbox::forget) message. While the row exists,
    /// consumers process the message again even if a checkpoint lists it as finished.
    pub async fn set_forgotten(&self, id: MessageId, is_forgotten: bool) -> Result<bool> {
        let name = format!("{FORGOTTEN_PREFIX}{id}");
        let mark = self.store.read_checkpoints(self.group, &name).await?;
        if mark.rows.contains_key(&name) == is_forgotten {
            return Ok(true);
        }
        let swap = mark.swap(&name, is_forgotten.then_some("{}"));
        self.store.swap_checkpoint(self.group, swap).await
    }

    /// Returns the furthest position that the group may have reached in `partition` when an operator last [deleted its
    /// checkpoints](crate::Inbox::reset_checkpoints).
    ///
    /// The next checkpoint ignores earlier messages, instead of scanning them to find out which were processed.
    pub fn reset_at(&self, partition: &str) -> Option<u64> {
        self.parse(&reset_row_name(partition)).ok().flatten()
    }

    /// Deletes the checkpoint in the row `name`. First saves how far it had got, so that the next checkpoint can
    /// [ignore the earlier messages](Self::reset_at).
    pub(crate) async fn reset(&mut self, name: String) -> Result<bool> {
        if let Ok(Some(checkpoint)) = self.parse::<Checkpoint>(&name) {
            // If the checkpoint is open, its consumer is running or did not stop cleanly, and may be well past the
            // stored position. Assume the highest possible position.
            let reached = if checkpoint.is_open {
                u64::MAX
            } else {
                checkpoint.next.max(checkpoint.passed.end)
            };
            let partition = checkpoint.partition;
            let position = reached.max(self.reset_at(&partition).unwrap_or(0));
            if !self
                .swap(reset_row_name(&partition), Some(position.to_string()))
                .await?
            {
                return Ok(false);
            }
        }
        self.swap(name, None).await
    }

    /// Sets [`Checkpoint::is_released`] in the row `name`, so that purges stop keeping old records for that checkpoint.
    ///
    /// The caller passes the name under which it read the row. We cannot derive the name from the checkpoint, because a
    /// sharded store may append the shard's index to it.
    pub(crate) async fn release(&mut self, name: String) -> Result<bool> {
        let Some(mut row) = self.parse::<serde_json::Map<_, _>>(&name)? else {
            return Ok(false);
        };
        row.insert("is_released".into(), true.into());
        self.swap(name, Some(to_json(&row)?)).await
    }

    /// Reads all of the group's overflow rows, including those orphaned by a crash.
    pub(crate) async fn all_parts(&self) -> Result<CheckpointRows> {
        self.store.read_checkpoints(self.group, parts::PREFIX).await
    }

    /// Deletes the given [overflow rows](Self::all_parts). No checkpoint may still reference them.
    pub(crate) async fn delete_parts(&self, parts: &CheckpointRows) -> Result<()> {
        for name in parts.rows.keys() {
            self.store.swap_checkpoint(self.group, parts.swap(name, None)).await?;
        }
        Ok(())
    }

    pub(crate) fn checkpoint_names(&self) -> Vec<String> {
        self.checkpoint_rows().map(|(name, _)| name.clone()).collect()
    }

    /// Returns the checkpoints for which purges must keep old records, each with its row name. Only a checkpoint's main
    /// row is parsed, so a large checkpoint lacks most of its position ranges.
    ///
    /// Rows that cannot be parsed are skipped, because consumers cannot use them either.
    pub(crate) fn blocking_purge(&self) -> impl Iterator<Item = (&String, Checkpoint)> {
        let parsed = self
            .checkpoint_rows()
            .filter_map(|(name, _)| Some((name, self.parse::<Checkpoint>(name).ok()??)));
        parsed.filter(|(_, checkpoint)| checkpoint.purge_limit().is_some())
    }

    /// Returns the time elapsed between `time` and when the table was read, or zero if `time` is later.
    pub(crate) fn age_of(&self, time: SystemTime) -> Duration {
        self.now().duration_since(time).unwrap_or_default()
    }

    fn checkpoint_rows(&self) -> impl Iterator<Item = (&String, &String)> {
        self.read
            .rows
            .iter()
            .filter(|(name, _)| name.starts_with(CHECKPOINT_PREFIX))
    }

    fn load_with_parts(&self, name: &str) -> Result<Option<Checkpoint>> {
        let Some((checkpoint, row)) = self.parse(name)?.zip(self.read.rows.get(name)) else {
            return Ok(None);
        };
        self.parts
            .assemble(checkpoint, row)
            .map(Some)
            .ok_or_else(|| self.corrupt_row_error(name))
    }

    fn parts_of(&self, name: &str) -> HashSet<PartId> {
        self.parts.referenced_by(self.read.rows.get(name).map(String::as_str))
    }

    async fn swap_part(&self, id: PartId, expected: Option<&str>, new: Option<&str>) -> Result<bool> {
        let name = id.row_name();
        let mut swap = self.read.swap(&name, new);
        swap.expected = expected;
        self.store.swap_checkpoint(self.group, swap).await
    }

    async fn swap(&mut self, name: String, new: Option<String>) -> Result<bool> {
        let swap = self.read.swap(&name, new.as_deref());
        if swap.expected != swap.new && !self.store.swap_checkpoint(self.group, swap).await? {
            return Ok(false);
        }
        match new {
            Some(text) => self.read.rows.insert(name, text),
            None => self.read.rows.remove(&name),
        };
        Ok(true)
    }

    fn parse<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>> {
        let parsed = self.read.rows.get(name).map(|text| serde_json::from_str(text));
        parsed
            .transpose()
            .map_err(|error| self.corrupt_row_error(name).with_source(error))
    }

    fn corrupt_row_error(&self, name: &str) -> Error {
        let group = self.group;
        let text = format!("cannot read the row {name} of the checkpoints of {group}; delete it, or reset them");
        Error::new(ErrorKind::Schema, text)
    }
}

impl fmt::Debug for CheckpointTable<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CheckpointTable")
            .field("group", self.group)
            .field("read", &self.read)
            .finish_non_exhaustive()
    }
}

fn checkpoint_row_name(subscription: &str, partition: &str) -> String {
    let both = format!("{}/{subscription}/{partition}", subscription.len());
    format!(
        "{CHECKPOINT_PREFIX}{}",
        Uuid::new_v5(&MessageId::NAMESPACE, both.as_bytes())
    )
}

fn reset_row_name(partition: &str) -> String {
    format!(
        "{RESET_PREFIX}{}",
        Uuid::new_v5(&MessageId::NAMESPACE, partition.as_bytes())
    )
}
