//! [`Receipt`], by which a delivery is deleted or hidden.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::error::REQUEST_TIMEOUT;

/// SQS hides a message for at most this long after a receive. It refuses a request that would pass that time.
pub(crate) const MAX_VISIBILITY: Duration = Duration::from_hours(12);

/// Identifies one delivery of a message from [`Sqs`](crate::Sqs).
#[derive(Clone)]
pub struct Receipt {
    handle: Arc<str>,
    /// When the receive was sent, which is no later than when SQS began to hide the message.
    requested_at: Instant,
    _tracker: ReceiptTracker,
}

impl Receipt {
    pub(crate) fn handle(&self) -> &str {
        &self.handle
    }

    /// Returns for how long a request that is sent now can still hide the message, in whole seconds.
    pub(crate) fn remaining_visibility(&self) -> Duration {
        let left = MAX_VISIBILITY.saturating_sub(self.requested_at.elapsed() + REQUEST_TIMEOUT);
        Duration::from_secs(left.as_secs())
    }
}

/// Omits the handle, which is long and lets its reader delete the message.
impl fmt::Debug for Receipt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Receipt").finish_non_exhaustive()
    }
}

/// Issues receipts, and knows whether any of them still exists.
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
