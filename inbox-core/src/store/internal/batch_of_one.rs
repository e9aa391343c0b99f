//! Helpers for calling a batch method with one message.

use crate::error::{Error, ErrorKind, Result};
use crate::message::{Key, Lease};

/// Builds a [`Lease`] to pass to a batch method. Batch methods ignore `attempt`, so it is set to 0.
pub const fn lease_of(key: &Key, token: i64) -> Lease {
    Lease {
        id: key.id(),
        token,
        attempt: 0,
    }
}

/// Returns the only result of a single-item batch.
///
/// # Errors
///
/// Returns [`ErrorKind::Store`] if `results` is empty.
pub fn only<T>(results: Vec<T>) -> Result<T> {
    let result = results.into_iter().next();
    result.ok_or_else(|| Error::new(ErrorKind::Store, "the server's answer is empty; try again"))
}
