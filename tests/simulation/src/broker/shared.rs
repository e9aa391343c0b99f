//! [`Durable`]: a subscription that all clients share, and whose state the server keeps.

use std::collections::BTreeMap;
use std::time::Duration;

use inbox_consumer::broker::LogProgress;
use tokio::time::Instant;

use super::log::{Entry, PartitionLog};

pub(super) const ACK_DEADLINE: Duration = Duration::from_secs(3);

#[derive(Clone)]
pub struct Durable {
    pub(super) tenure: u64,
    /// `None` if the server cannot tell where it has begun.
    pub since: Option<u64>,
    pub filter: &'static str,
    next: u64,
    pub last_number: u64,
    /// When each unacknowledged position is due again, and how often it was delivered.
    pub open: BTreeMap<u64, (Instant, u32)>,
}

pub(super) struct Delivery {
    pub(super) entry: Entry,
    pub(super) count: u32,
    pub(super) number: Option<u64>,
    pub(super) tenure: u64,
}

impl Durable {
    pub(super) const fn new(tenure: u64, since: u64, filter: &'static str) -> Self {
        Self {
            tenure,
            since: Some(since),
            filter,
            next: since,
            last_number: 0,
            open: BTreeMap::new(),
        }
    }

    pub(super) fn floor(&self) -> u64 {
        self.open.keys().next().copied().unwrap_or(self.next)
    }

    pub(super) fn is_drained(&self, log: &PartitionLog) -> bool {
        self.open.is_empty() && log.next(self.next, self.filter).is_none()
    }

    pub(super) fn deliver(&mut self, log: &PartitionLog) -> Option<Delivery> {
        let (now, filter) = (Instant::now(), self.filter);
        (self.open).retain(|position, _| log.at(*position).is_some_and(|entry| entry.is_selected_by(filter)));
        let due = self.open.iter().find(|(_, (due, _))| *due <= now);
        let Some(entry) = due.map_or_else(|| log.next(self.next, filter), |(position, _)| log.at(*position)) else {
            self.next = self.next.max(log.end());
            return None;
        };
        let (due, count) = self.open.entry(entry.position).or_insert((now, 0));
        (*due, *count) = (now + ACK_DEADLINE, *count + 1);
        self.next = self.next.max(entry.position + 1);
        self.last_number += 1;
        Some(Delivery {
            entry,
            count: *count,
            number: Some(self.last_number),
            tenure: self.tenure,
        })
    }

    pub(super) fn progress(&self, partition: String, is_over: bool) -> LogProgress {
        let mut progress = LogProgress::new(partition, self.tenure.to_string(), self.floor());
        (progress.delivered_until, progress.shared_until) = (self.next, self.next);
        (progress.since, progress.last_number) = (self.since, Some(self.last_number));
        progress.first_delivery = (self.last_number == 0).then_some(self.next);
        (progress.filter, progress.is_over) = (self.filter.into(), is_over);
        progress
    }
}
