//! [`Places`]: where takes have left the rows of their messages.
//!
//! The server deletes a row at a known place (its `ctid`) in a third of the time that it needs with the primary key. A place is
//! only a hint: a renewal or a `VACUUM FULL` moves the row, and another one can come there. So statements still compare the id
//! and the token, and the store looks up by id what they have not found.

use foldhash::HashMap;
use inbox_core::{Lease, MessageId};
use parking_lot::Mutex;

/// Messages that fail or run alone leave their places behind, so all are forgotten at this number. They take about 1 MB.
const MOST_PLACES: usize = 14_000;

/// By the id and the token of a lease.
#[derive(Default)]
pub(crate) struct Places(Mutex<HashMap<(MessageId, i64), String>>);

impl Places {
    pub(crate) fn remember(&self, taken: Vec<(Lease, String)>) {
        let mut places = self.0.lock();
        if places.len() + taken.len() > MOST_PLACES {
            places.clear();
        }
        places.extend(taken.into_iter().map(|(lease, place)| ((lease.id, lease.token), place)));
    }

    /// Returns the places of these leases once, if all are known.
    pub(crate) fn recall(&self, leases: &[Lease]) -> Option<Vec<String>> {
        let mut places = self.0.lock();
        leases
            .iter()
            .map(|lease| places.remove(&(lease.id, lease.token)))
            .collect()
    }
}
