//! The idle timeout: how long a server waits for a transaction's next request. See [`Transactions::begin_limited`].

use std::time::Duration;

use crate::error::Result;
use crate::store::Transactions;

/// Added to the server's idle timeout, so that a healthy client hits its own timeout this long before the server aborts
/// the transaction.
pub const IDLE_MARGIN: Duration = Duration::from_secs(10);

/// Returns the idle timeout for a transaction whose handler may run for up to `handler_time`.
pub fn idle_limit(store: &(impl Transactions + ?Sized), handler_time: Duration) -> Duration {
    // The transaction can also sit idle while a store call waits on another connection, so allow for `longest_wait`
    // too.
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
