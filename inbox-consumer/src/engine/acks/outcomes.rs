//! [`DeliveryOutcome`]: an acked or nacked delivery, buffered for the task that writes checkpoints.

use std::mem;
use std::sync::Arc;

use inbox_core::operators::Anchor;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::broker::Fetched;

/// The most outcomes that we buffer for the task that writes checkpoints. If the buffer fills up, we empty it. That
/// task then has to read the affected messages from the broker's log instead.
const MAX_BUFFERED: usize = 1 << 18;

#[derive(Debug, Clone)]
pub(crate) struct DeliveryOutcome {
    pub(crate) partition: Arc<str>,
    pub(crate) anchor: Anchor,
    /// See [`Fetched::number`].
    pub(crate) number: Option<u64>,
    pub(crate) is_first_delivery: bool,
    pub(crate) arrived_at: Instant,
    /// Whether we acked the delivery, which means that our database has the message's commit. `false` if the delivery
    /// went back to the broker.
    pub(crate) is_acked: bool,
}

impl DeliveryOutcome {
    /// Returns `None` for a delivery without a position.
    pub(crate) fn new<R>(fetched: &Fetched<R>, arrived_at: Instant) -> Option<Self> {
        let position = fetched.position.as_ref()?;
        Some(Self {
            partition: Arc::clone(&position.partition),
            anchor: Anchor::new(position.position, &fetched.message),
            number: fetched.number,
            is_first_delivery: fetched.deliveries == 1,
            arrived_at,
            is_acked: false,
        })
    }
}

/// The outcomes that one reader has not consumed yet.
#[derive(Default)]
pub(crate) struct DeliveryOutcomes(Mutex<Vec<DeliveryOutcome>>);

impl DeliveryOutcomes {
    pub(crate) fn add(&self, new: &[DeliveryOutcome]) {
        let mut buffer = self.0.lock();
        if buffer.len() >= MAX_BUFFERED {
            buffer.clear();
        }
        buffer.extend_from_slice(new);
    }

    pub(crate) fn take(&self) -> Vec<DeliveryOutcome> {
        mem::take(&mut self.0.lock())
    }
}
