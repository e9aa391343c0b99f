//! How long a server waits for the next request of a transaction. See [`Transactions::begin_limited`].

use std::time::Duration;

use crate::error::Result;
use crate::store::Transactions;

/// A client that works reaches its own time limit this much sooner than the server.
pub const IDLE_MARGIN: Duration = Duration::from_secs(10);

/// Returns the idle limit of a transaction in which a handler may take `handler_time`.
pub fn idle_limit(store: &(impl Transactions + ?Sized), handler_time: Duration) -> Duration {
    // A call of the store can also leave the transaction idle, while it waits on another connection.
    handler_time.max(store.longest_wait()).saturating_add(IDLE_MARGIN)
}

/// Begins a transaction in which no code of the application runs.
///
/// # Errors
///
/// Returns the errors of [`Transactions::begin`].
pub async fn begin_own<S: Transactions + ?Sized>(store: &S) -> Result<S::Tx> {
    let (tx, _) = store.begin_limited(idle_limit(store, Duration::ZERO), None).await?;
    Ok(tx)
}
