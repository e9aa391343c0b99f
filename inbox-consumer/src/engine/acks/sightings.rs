//! [`Sighting`]: what checkpoints learn from each delivery that this process has answered.

use std::mem;
use std::sync::Arc;

use inbox_core::operators::Anchor;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::broker::Fetched;

/// If nobody takes them, older ones are dropped. Their messages are then read from the log.
const MOST: usize = 1 << 18;

#[derive(Debug, Clone)]
pub(crate) struct Sighting {
    pub(crate) partition: Arc<str>,
    pub(crate) anchor: Anchor,
    /// See [`Fetched::number`].
    pub(crate) number: Option<u64>,
    pub(crate) is_first_delivery: bool,
    pub(crate) arrived_at: Instant,
    /// Whether the message is finished in this database. Otherwise, it was returned to the broker.
    pub(crate) is_acked: bool,
}

impl Sighting {
    /// Returns `None` for a delivery without a position.
    pub(crate) fn of<R>(fetched: &Fetched<R>, arrived_at: Instant) -> Option<Self> {
        let place = fetched.position.as_ref()?;
        Some(Self {
            partition: Arc::clone(&place.partition),
            anchor: Anchor::new(place.position, &fetched.message),
            number: fetched.number,
            is_first_delivery: fetched.deliveries == 1,
            arrived_at,
            is_acked: false,
        })
    }
}

/// The sightings that one reader has not taken yet.
#[derive(Default)]
pub(crate) struct Sightings(Mutex<Vec<Sighting>>);

impl Sightings {
    pub(crate) fn add(&self, new: &[Sighting]) {
        let mut all = self.0.lock();
        if all.len() >= MOST {
            all.clear();
        }
        all.extend_from_slice(new);
    }

    pub(crate) fn take(&self) -> Vec<Sighting> {
        mem::take(&mut self.0.lock())
    }
}
