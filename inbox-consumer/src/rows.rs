//! Reads and changes the rows that schedules, rate limits and ordered ids keep in the table of checkpoints.

use std::time::Duration;

use inbox_core::{CheckpointRows, Error, ErrorKind, InboxStore, Result};

use crate::store::{AnyInbox, with_store_timeout};

/// Without the table or the privilege, each look leaves an error in the server's log.
pub(crate) const INTERVAL_AFTER_REFUSAL: Duration = Duration::from_secs(60);

/// Reads the rows whose names begin with `prefix`.
pub(crate) async fn read(inbox: &AnyInbox, prefix: &str) -> Result<CheckpointRows> {
    let store = inbox.store().checkpoints().ok_or_else(unsupported)?;
    with_store_timeout(inbox, store.read_checkpoints(inbox.group(), prefix)).await
}

/// Returns `false` if the row has changed since it was `read`.
pub(crate) async fn swap(inbox: &AnyInbox, read: &CheckpointRows, name: &str, new: Option<&str>) -> Result<bool> {
    let store = inbox.store().checkpoints().ok_or_else(unsupported)?;
    with_store_timeout(inbox, store.swap_checkpoint(inbox.group(), read.swap(name, new))).await
}

/// Returns whether an error says that the store has no such rows, or none for this user.
pub(crate) fn is_refusal(error: &Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::Schema | ErrorKind::Denied | ErrorKind::Unsupported
    )
}

fn unsupported() -> Error {
    Error::new(ErrorKind::Unsupported, "this store keeps no checkpoints")
}
