//! Tells a repeated follow-up from a different one with the same name.
//!
//! A follow-up's id is derived from its cause and a name, and its content may rightly differ when the cause runs again.
//! If the id is taken, we must therefore rule out two mistakes:
//!
//! - **The handler has used the name twice.** A store does not report which transaction wrote a record, so
//!   [`running_handler`] tracks what the current handler run has sent.
//! - **Another consumer group has used the name.** The follow-up's [`fingerprint`] identifies the group whose handler
//!   sent it.

use std::time::Duration;

use crate::message::{Fingerprint, follow_up};
use crate::running_handler::{self, with_sent};
use crate::store::types::PendingMessage;

/// Returns the fingerprint of a follow-up that the caller sends, given the hash of its content.
pub(crate) fn fingerprint(content: Fingerprint) -> Fingerprint {
    follow_up::fingerprint(content, running_handler::group().as_ref())
}

/// Records a follow-up that the store has accepted as new. An earlier one with its id must have been rolled back.
pub(crate) fn record_stored(follow_up: &PendingMessage, delay: Duration) {
    with_sent(|sent| sent.insert(follow_up.key(), (follow_up.content, delay)));
}

/// Records a follow-up whose id was taken. Returns whether it differs from the first one that this handler run sent
/// under that id.
pub(crate) fn record_skipped(follow_up: &PendingMessage, delay: Duration) -> bool {
    let content = (follow_up.content, delay);
    with_sent(|sent| *sent.entry(follow_up.key()).or_insert(content)).is_some_and(|first| first != content)
}
