//! The names of the group state rows, and the store requests that read and write them.

use std::marker::PhantomData;
use std::time::{Duration, SystemTime};

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::checkpoints::json::to_json;
use crate::error::{Error, ErrorKind, Result};
use crate::inbox::Inbox;
use crate::inbox::deadline::Deadline;
use crate::message::ConsumerGroup;
use crate::store::{CLOCK_PREFIX, CheckpointRows, Checkpoints, Transactions};

// Stores read rows by name prefix, so no name may be a prefix of another.
pub(super) const PAUSED: &str = "paused";
pub(super) const TIMERS_PAUSED: &str = "timers-paused";
pub(super) const TIMERS_WAIT: &str = "timers-wait";
pub(super) const LIMITS: &str = "limit/";
pub(super) const HOME: &str = "home";
pub(super) const IDS: &str = "ids";
pub(super) const ID_SOURCES: &str = "id-source/";
pub(super) const COLLISIONS: &str = "collisions";

/// How long to wait before polling a group's state again if its table is missing or access to the table is denied. The
/// interval is long because every failed read leaves an error in the database server's log.
pub const INTERVAL_AFTER_REFUSAL: Duration = Duration::from_secs(60);

/// Reads and writes the state that a group's processes share, such as pauses and rate limits, in one database shard.
///
/// The state is stored as named rows in the checkpoint table, a key-value table.
///
/// All methods are cancel safe. They return the errors of [`Checkpoints`], or [`ErrorKind::Unsupported`] if the store
/// does not support checkpoints. Writes use compare-and-swap, and return `false` if the row has changed since it was
/// read.
#[derive(Clone, Copy)]
#[allow(missing_debug_implementations, reason = "stores need not implement it")]
pub struct GroupState<'s> {
    table: Option<&'s dyn Checkpoints>,
    group: &'s ConsumerGroup,
    /// The longest that the store may block a request, on a lock for example. Each request times out after this long
    /// plus a margin. `None` disables the timeout.
    longest_wait: Option<Duration>,
}

/// A kind of row, stored as JSON.
pub trait StateRow: Serialize + DeserializeOwned {
    /// The row's name. If a group can have several rows of this kind, each name continues with a key.
    const NAME: &str;
    /// If a corrupt row is an error, what the row says and how to repair it. With `None`, it counts as missing.
    const IF_CORRUPT: Option<&str> = None;
}

/// The raw rows that one read returned, and the store's time at that read. `R` is the type that the rows are parsed
/// into.
#[derive(Debug)]
pub struct Rows<R> {
    /// What the names of all rows begin with.
    prefix: String,
    pub(super) read: CheckpointRows,
    kind: PhantomData<R>,
}

impl<R> Rows<R> {
    fn new(prefix: &str, read: CheckpointRows) -> Self {
        Self {
            prefix: prefix.into(),
            read,
            kind: PhantomData,
        }
    }

    pub(super) fn from_rows(all: &CheckpointRows, prefix: &str) -> Self {
        Self::new(prefix, all.starting_with(prefix))
    }

    /// Returns when the rows were read, by the store's clock.
    pub const fn now(&self) -> SystemTime {
        self.read.now
    }
}

impl<R: StateRow> Rows<R> {
    /// Selects the row with this key from a [read](GroupState::read) of all rows of its kind.
    #[must_use]
    pub fn with_key(&self, key: &str) -> Self {
        Self::from_rows(&self.read, &[R::NAME, key].concat())
    }

    /// Returns the row if it exists. May fail with [`ErrorKind::Schema`] [if the row is corrupt](StateRow::IF_CORRUPT).
    pub fn get(&self) -> Result<Option<R>> {
        let name = &self.prefix;
        let Some(text) = self.read.rows.get(name) else {
            return Ok(None);
        };
        match (serde_json::from_str(text), R::IF_CORRUPT) {
            (Err(error), Some(advice)) => {
                let text = format!("cannot read the row `{name}` among the checkpoints, which says {advice}");
                Err(Error::new(ErrorKind::Schema, text).with_source(error))
            }
            (row, _) => Ok(row.ok()),
        }
    }
}

impl<'s> GroupState<'s> {
    /// Accesses the state of the inbox's group. Each request times out a little after the store's [longest expected
    /// wait](Transactions::longest_wait).
    pub fn of<S: Transactions>(inbox: &'s Inbox<S>) -> Self {
        Self {
            table: inbox.store().checkpoints(),
            group: inbox.group(),
            longest_wait: Some(inbox.store().longest_wait()),
        }
    }

    /// Accesses the state of `group` in `table`. Requests have no timeout, so the caller must apply its own.
    pub const fn in_table(table: &'s dyn Checkpoints, group: &'s ConsumerGroup) -> Self {
        Self {
            table: Some(table),
            group,
            longest_wait: None,
        }
    }

    /// Returns the time by the store's clock.
    pub async fn now(self) -> Result<SystemTime> {
        Ok(self.read_prefix::<()>(CLOCK_PREFIX).await?.now())
    }

    /// Reads all rows of one kind.
    pub async fn read<R: StateRow>(self) -> Result<Rows<R>> {
        self.read_prefix(R::NAME).await
    }

    /// Reads the row of one kind that has this key.
    pub async fn read_key<R: StateRow>(self, key: &str) -> Result<Rows<R>> {
        self.read_prefix(&[R::NAME, key].concat()).await
    }

    /// Replaces the one row that `old` has selected, or deletes it if `new` is `None`.
    pub async fn write<R: StateRow>(self, old: &Rows<R>, new: Option<&R>) -> Result<bool> {
        let text = new.map(to_json).transpose()?;
        self.swap(&old.read, &old.prefix, text.as_deref()).await
    }

    pub(super) async fn read_prefix<R>(self, prefix: &str) -> Result<Rows<R>> {
        let read = self.table()?.read_checkpoints(self.group, prefix);
        Ok(Rows::new(prefix, self.with_timeout(read).await?))
    }

    pub(super) async fn swap(self, read: &CheckpointRows, name: &str, new: Option<&str>) -> Result<bool> {
        self.with_timeout(self.table()?.swap_checkpoint(self.group, read.swap(name, new)))
            .await
    }

    fn table(self) -> Result<&'s dyn Checkpoints> {
        self.table
            .ok_or_else(|| Error::new(ErrorKind::Unsupported, "this store keeps no checkpoints"))
    }

    async fn with_timeout<T>(self, request: impl Future<Output = Result<T>>) -> Result<T> {
        let Some(longest_wait) = self.longest_wait else {
            return request.await;
        };
        let deadline = Deadline::after(Duration::MAX, longest_wait);
        deadline.await_store(request, ErrorKind::Unavailable).await
    }
}

/// Returns whether `error` means that the table is missing, access to it is denied, or the store does not support it.
pub fn is_refusal(error: &Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::Schema | ErrorKind::Denied | ErrorKind::Unsupported
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_name_begins_with_another() {
        let of_checkpoints = ["state/", "part/", "forgotten/", TIMERS_WAIT];
        let names = [
            &[
                PAUSED,
                TIMERS_PAUSED,
                LIMITS,
                HOME,
                IDS,
                ID_SOURCES,
                COLLISIONS,
                CLOCK_PREFIX,
            ][..],
            &of_checkpoints,
        ]
        .concat();
        for prefix in &names {
            let found = names.iter().filter(|name| name.starts_with(prefix));
            assert_eq!(found.count(), 1, "{prefix}");
        }
    }
}
