//! [`Pages`]: passes over messages that cannot run yet, many with one take and one postponement. It does no I/O.
//!
//! A take does not know routes, so the only way to a message behind a flood is through that flood.

use std::collections::BTreeMap;
use std::time::Duration;

use inbox_core::Lease;

use crate::engine::worker::{Postponed, Taker};

/// A crash costs each message of a take an attempt.
const LARGEST_TAKE: usize = 256;

/// Takes grow only while more than this many messages are passed over for each one that runs.
const PASSED_PER_RUN: usize = 3;

/// The messages of one request. They have the same reason.
pub(super) struct Page {
    pub(super) leases: Vec<Lease>,
    pub(super) delay: Duration,
    pub(super) taker: Taker,
}

pub(super) struct Pages {
    shards: Vec<OfShard>,
    take_size: usize,
}

#[derive(Default)]
struct OfShard {
    /// By their reason. They grow while a request is open.
    waiting: BTreeMap<String, Page>,
    /// The number of messages in the open request.
    sent: usize,
}

impl Pages {
    pub(super) fn new(shards: usize) -> Self {
        Self {
            shards: (0..shards).map(|_| OfShard::default()).collect(),
            take_size: 0,
        }
    }

    pub(super) fn add(
        &mut self,
        shard: usize,
        Postponed {
            lease,
            reason,
            delay,
            taker,
        }: Postponed,
    ) {
        let empty = Page {
            leases: Vec::new(),
            delay,
            taker,
        };
        let page = self.shards[shard].waiting.entry(reason).or_insert(empty);
        page.leases.push(lease);
        page.delay = page.delay.max(delay);
        self.take_size = LARGEST_TAKE.min(self.take_size + 1);
    }

    /// Returns a page and its reason, unless a request is open. Call [`answered`](Self::answered) after its request.
    pub(super) fn next(&mut self, shard: usize) -> Option<(String, Page)> {
        let shard = &mut self.shards[shard];
        if shard.sent > 0 {
            return None;
        }
        let (reason, page) = shard.waiting.pop_first()?;
        shard.sent = page.leases.len();
        Some((reason, page))
    }

    pub(super) fn answered(&mut self, shard: usize) {
        self.shards[shard].sent = 0;
    }

    /// Returns the number of messages that are not back in a shard yet.
    pub(super) fn held(&self, shard: usize) -> usize {
        let OfShard { waiting, sent } = &self.shards[shard];
        sent + waiting.values().map(|page| page.leases.len()).sum::<usize>()
    }

    /// Returns how many of the next messages will probably be passed over too.
    pub(super) const fn take_size(&self) -> usize {
        self.take_size
    }

    pub(super) const fn note_run(&mut self) {
        self.take_size = self.take_size.saturating_sub(PASSED_PER_RUN);
    }

    pub(super) const fn end_flood(&mut self) {
        self.take_size = 0;
    }
}
