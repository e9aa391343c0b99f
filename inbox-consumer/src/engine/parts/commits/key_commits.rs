//! [`KeyCommits`]: keeps transaction timestamps from going backward within an ordering key.
//!
//! A database fixes `now()` when a transaction begins. A transaction that we began in advance can be older than the one
//! that processed a message's predecessor, and must then not be used for that message.

use std::hash::BuildHasher;

use foldhash::HashMap;
use foldhash::quality::FixedState;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::engine::job::Job;

/// Keys share this many buckets, which bounds the memory. A collision costs only a newly begun transaction.
const BUCKETS: u64 = 4096;

/// When this consumer last started to commit a message, for each bucket of ordering keys.
#[derive(Default)]
pub(super) struct KeyCommits(Mutex<HashMap<u64, Instant>>);

impl KeyCommits {
    /// Records that the commit of `jobs` starts at `now`.
    pub(super) fn record(&self, jobs: &[Job], now: Instant) {
        self.0.lock().extend(buckets(jobs).map(|bucket| (bucket, now)));
    }

    /// Returns the earliest time at which a transaction for `jobs` may have begun, or `None` if no job has a key.
    ///
    /// A predecessor either ran in this consumer, or was committed by another before we received the message.
    pub(super) fn earliest_begin(&self, jobs: &[Job]) -> Option<Instant> {
        let commits = self.0.lock();
        let committed = buckets(jobs).filter_map(|bucket| commits.get(&bucket).copied());
        let received = jobs.iter().filter(|job| job.key().is_some()).map(|job| job.received_at);
        committed.chain(received).max()
    }
}

/// The scheduler puts the jobs of a key next to each other, so this yields one bucket per key.
fn buckets(jobs: &[Job]) -> impl Iterator<Item = u64> {
    let keys = jobs.chunk_by(|a, b| a.key() == b.key()).filter_map(|run| run[0].key());
    keys.map(|key| FixedState::default().hash_one(key) % BUCKETS)
}
