//! The names of the group state rows, and the store requests that read and write them.

use std::marker::PhantomData;
use std::time::{Duration, SystemTime};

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

/// The raw rows that one read returned, and the store's time at that read. `R` is the type that the rows are parsed
/// into.
#[derive(Debug)]
pub struct Rows<R> {
    pub(super) read: CheckpointRows,
    kind: PhantomData<R>,
}

impl<R> Rows<R> {
    pub(super) fn from_rows(all: &CheckpointRows, prefix: &str) -> Self {
        Self {
            read: all.starting_with(prefix),
            kind: PhantomData,
        }
    }

    /// Returns when the rows were read, by the store's clock.
    pub const fn now(&self) -> SystemTime {
        self.read.now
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
        Ok(self.read::<()>(CLOCK_PREFIX).await?.now())
    }

    pub(super) async fn read<R>(self, prefix: &str) -> Result<Rows<R>> {
        let read = self
            .with_timeout(self.table()?.read_checkpoints(self.group, prefix))
            .await?;
        Ok(Rows {
            read,
            kind: PhantomData,
        })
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
