//! [`Receipt`] holds the handle needed to delete a delivered message or change its visibility.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::error::REQUEST_TIMEOUT;

/// SQS keeps a message invisible for at most this long after it is received, and rejects a visibility change that would
/// exceed the limit.
pub(crate) const MAX_VISIBILITY: Duration = Duration::from_hours(12);

/// Identifies one delivery of a message from [`Sqs`](crate::Sqs).
#[derive(Clone)]
pub struct Receipt {
    handle: Arc<str>,
    /// When we sent the receive request. The visibility timeout cannot have started any earlier.
    requested_at: Instant,
    _tracker: ReceiptTracker,
}

impl Receipt {
    pub(crate) fn handle(&self) -> &str {
        &self.handle
    }

    /// Returns the longest visibility timeout that we can still request without exceeding [`MAX_VISIBILITY`]. Leaves a
    /// margin for request latency, and rounds down to whole seconds.
    pub(crate) fn remaining_visibility(&self) -> Duration {
        let left = MAX_VISIBILITY.saturating_sub(self.requested_at.elapsed() + REQUEST_TIMEOUT);
        Duration::from_secs(left.as_secs())
    }
}

/// Omits the receipt handle, which is long and would let anyone who reads it delete the message.
impl fmt::Debug for Receipt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Receipt").finish_non_exhaustive()
    }
}

/// Creates [`Receipt`]s, and tells whether any still exist, which means that this process still holds a message. Each
/// receipt contains a clone of the `Arc`, so the reference count gives the answer.
#[derive(Clone, Default)]
pub(crate) struct ReceiptTracker(Arc<()>);

impl ReceiptTracker {
    pub(crate) fn issue(&self, handle: &str, requested_at: Instant) -> Receipt {
        Receipt {
            handle: handle.into(),
            requested_at,
            _tracker: self.clone(),
        }
    }

    pub(crate) fn has_outstanding(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }
}
