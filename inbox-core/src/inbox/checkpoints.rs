//! Shows and resets checkpoints, and makes `forget` and `check` respect them.

use std::mem;
use std::time::Duration;

use crate::checkpoint::CheckpointTable;
use crate::{Checkpoint, ConsumerGroup, Error, ErrorKind, Health, Inbox, InboxStore, MessageId, Result};

/// `check` reports an unfinished checkpoint of this age, well before purges stop waiting for it.
const NEGLECTED: Duration = Duration::from_secs(24 * 60 * 60);

/// How often a change is tried beside consumers that write the same rows.
const ATTEMPTS: usize = 20;

impl<S: InboxStore> Inbox<S> {
    /// Returns the group's checkpoints, by subscription and partition. There are none if the store, or this database, keeps
    /// no checkpoints. Cancel safe.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Checkpoints::read_checkpoints`](crate::Checkpoints::read_checkpoints).
    pub async fn checkpoints(&self) -> Result<Vec<Checkpoint>> {
        let Some(store) = self.store.checkpoints() else {
            return Ok(Vec::new());
        };
        let table = unless_missing(CheckpointTable::read(store, &self.group).await)?;
        table.map_or(Ok(Vec::new()), |table| table.checkpoints())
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

    pub(super) async fn reset_checkpoints_of(&self, group: &ConsumerGroup) -> Result<usize> {
        let Some(first) = self.checkpoint_table(group).await? else {
            return Ok(0);
        };
        // Later parts may be those of new checkpoints.
        let (parts, mut left) = (first.all_parts().await?, first.checkpoint_names());
        let count = left.len();
        for _ in 0..ATTEMPTS {
            let Some(mut table) = self.checkpoint_table(group).await? else {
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

    /// Keeps checkpoints from skipping a message.
    pub(super) async fn mark_forgotten(&self, id: MessageId) -> Result<()> {
        for _ in 0..ATTEMPTS {
            match self.checkpoint_table(&self.group).await? {
                Some(table) if table.checkpoint_names().is_empty() || table.set_forgotten(id, true).await? => {
                    return Ok(());
                }
                Some(_) => {}
                None => return Ok(()),
            }
        }
        Err(keeps_changing())
    }

    /// Adds what the group's consumers have noted in the store to the result of a check. [`check`](Self::check) does this
    /// for its own group. Cancel safe.
    ///
    /// # Errors
    ///
    /// Returns an error only if it is [retryable](Error::is_retryable). The store's own check reports the others.
    pub async fn check_consumers(&self, health: &mut Health) -> Result<()> {
        let table = match self.checkpoint_table(&self.group).await {
            Ok(Some(table)) => table,
            Err(error) if error.is_retryable() => return Err(error),
            Ok(None) | Err(_) => return Ok(()),
        };
        if let Ok(Some(since)) = self.paused_since().await {
            let since = humantime::format_rfc3339_seconds(since);
            health.warning(
                format!("the group {} is paused since {since}, so its messages wait", self.group),
                "when the reason is gone, run `inbox resume` with this `--group`",
            );
        }
        let oldest = table.awaited().min_by_key(Checkpoint::continued_at);
        if let Some(oldest) = oldest.filter(|oldest| table.age_of(oldest.continued_at()) > NEGLECTED) {
            let since = humantime::format_rfc3339_seconds(oldest.continued_at());
            health.warning(
                format!(
                    "no consumer of the group {} has continued the unfinished checkpoint of {} in {} since {since}; purges \
                     may stop waiting for it after seven days, and then its last messages can be repeated",
                    self.group, oldest.subscription, oldest.partition
                ),
                "if you will read this partition again, start its consumer, and let it catch up",
            );
        }
        let notes = table.notes().unwrap_or_default();
        let sources: Vec<&str> = notes.current_sources(table.now()).collect();
        if sources.len() > 1 {
            health.warning(
                format!(
                    "consumers of the group {} read different sources ({}), so each retries the other's messages with its \
                     own handler",
                    self.group,
                    sources.join("; ")
                ),
                "unless the handlers are the same, give each a group of its own",
            );
        }
        Ok(())
    }

    /// The table lacks the parts of large checkpoints.
    pub(super) async fn checkpoint_table<'s>(
        &'s self,
        group: &'s ConsumerGroup,
    ) -> Result<Option<CheckpointTable<'s>>> {
        let Some(store) = self.store.checkpoints() else {
            return Ok(None);
        };
        unless_missing(CheckpointTable::read_without_parts(store, group).await)
    }
}

/// Returns `None` if the database keeps no checkpoints.
fn unless_missing(table: Result<CheckpointTable<'_>>) -> Result<Option<CheckpointTable<'_>>> {
    match table {
        Err(error) if matches!(error.kind(), ErrorKind::Schema | ErrorKind::Unsupported) => Ok(None),
        table => table.map(Some),
    }
}

/// Lets a user without the privileges for checkpoints do what it could do without them.
pub(super) fn warn_if_denied<T>(result: Result<T>) -> Result<()> {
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
