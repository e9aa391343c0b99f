//! The idle timeout: how long a server waits for a transaction's next request. See [`Transactions::begin_limited`].

use std::time::Duration;

use crate::error::Result;
use crate::store::Transactions;

/// The margin by which the server's idle-transaction timeout exceeds the client's own timeout. A healthy client thus
/// times out first, before the server aborts its transaction.
pub const IDLE_MARGIN: Duration = Duration::from_secs(10);

/// Returns the idle timeout for a transaction whose handler may run for up to `handler_time`.
pub fn idle_limit(store: &(impl Transactions + ?Sized), handler_time: Duration) -> Duration {
    // A transaction is idle while its handler runs. It is also idle while we wait for a store call that uses another
    // connection, which can take `longest_wait`.
    handler_time.max(store.longest_wait()).saturating_add(IDLE_MARGIN)
}

/// Begins a transaction for the library's own use. No application code runs in it, so its idle timeout includes no
/// handler time.
///
/// # Errors
///
/// Returns the errors of [`Transactions::begin`].
pub async fn begin_own<S: Transactions + ?Sized>(store: &S) -> Result<S::Tx> {
    let (tx, _) = store.begin_limited(idle_limit(store, Duration::ZERO), None).await?;
    Ok(tx)
}
