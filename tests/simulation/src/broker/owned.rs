//! A group whose members own partitions in turn, and commit an [`Offset`] for each.

use std::collections::BTreeMap;

use inbox_consumer::broker::LogProgress;
use inbox_core::MessageId;
use tokio::time::Instant;

use super::log::PartitionLog;
use super::shared::Delivery;

/// What the server keeps of a partition.
#[derive(Clone, Default)]
pub(crate) struct Offset {
    pub(super) position: u64,
    since: u64,
    /// The database of the last acks, and from where on.
    own: Option<(String, u64)>,
    foreign_until: u64,
    /// The position and id of the highest ack of the last member that has acked.
    last_ack: Option<(u64, MessageId)>,
}

impl Offset {
    /// An operator's tool leaves no mark.
    pub(super) fn moved_to(position: u64) -> Self {
        Self {
            position,
            since: position,
            ..Self::default()
        }
    }

    fn sign(&mut self, database: Option<&str>, from: u64) {
        (self.own, self.foreign_until) = match (self.own.take(), database) {
            (_, None) => (None, 0),
            (Some((name, since)), Some(own)) if name == own => (Some((name, since)), self.foreign_until),
            (other, Some(own)) => (Some((own.into(), from)), other.map_or(0, |_| from)),
        };
    }
}

/// What a member knows of a partition that it has got. It learns of the end only with its next request.
pub(super) struct Ownership {
    pub(super) tenure: u64,
    began_at: u64,
    inherited_ack: Option<(u64, MessageId)>,
    /// The server has confirmed this.
    committed: Offset,
    next: u64,
    acked_until: u64,
    /// The unacknowledged positions, and when each is due after a nack.
    pub(super) open: BTreeMap<u64, Option<Instant>>,
    pub(super) is_over: bool,
}

impl Ownership {
    pub(super) fn new(tenure: u64, found: &Offset, log: &PartitionLog) -> Self {
        let is_in_log = (log.start..=log.end()).contains(&found.position);
        let committed = if is_in_log {
            found.clone()
        } else {
            Offset::moved_to(log.start)
        };
        let position = committed.position;
        Self {
            tenure,
            began_at: position,
            inherited_ack: committed.last_ack,
            committed,
            next: position,
            acked_until: position,
            open: BTreeMap::new(),
            is_over: false,
        }
    }

    /// Returns whether the position was open. Only an ack changes the database's name in the offset.
    pub(super) fn ack(&mut self, position: u64, id: MessageId, database: Option<&str>) -> bool {
        self.committed.sign(database, self.acked_until);
        if self.acked_until <= position {
            (self.acked_until, self.committed.last_ack) = (position + 1, Some((position, id)));
        }
        self.open.remove(&position).is_some()
    }

    /// Stops vouching for the previous member's acks if it has derived another id for this position.
    pub(super) fn compare_id(&mut self, position: u64, id: MessageId) {
        let differs = (self.inherited_ack).is_some_and(|(acked, other)| acked == position && other != id);
        if let Some((_, since)) = self.committed.own.as_mut().filter(|_| differs) {
            *since = (*since).max(position + 1);
        }
    }

    /// Returns whether the broker's retention has deleted messages that this member has not read.
    pub(super) fn is_overtaken(&self, log: &PartitionLog) -> bool {
        self.next < log.start
    }

    pub(super) fn deliver(&mut self, log: &PartitionLog) -> Option<Delivery> {
        let now = Instant::now();
        self.open
            .retain(|position, due| due.is_none() || log.at(*position).is_some());
        let due = self.open.iter().find(|(_, due)| due.is_some_and(|due| due <= now));
        let Some(entry) = due.map_or_else(|| log.next(self.next, ""), |(position, _)| log.at(*position)) else {
            self.next = log.end();
            return None;
        };
        let count = 1 + u32::from(self.open.insert(entry.position, None).is_some());
        self.next = self.next.max(entry.position + 1);
        Some(Delivery {
            entry,
            count,
            number: None,
            tenure: self.tenure,
        })
    }

    pub(super) fn commit(&mut self) -> Offset {
        self.committed.position = self.open.keys().next().copied().unwrap_or(self.next);
        self.committed.clone()
    }

    pub(super) fn progress(&self, partition: String, database: Option<&str>) -> LogProgress {
        let mut committed = self.committed.clone();
        committed.sign(database, self.acked_until);
        let mut progress = LogProgress::new(partition, self.tenure.to_string(), committed.position);
        (progress.delivered_until, progress.shared_until) = (self.next, self.began_at);
        (progress.since, progress.is_over) = (Some(committed.since), self.is_over);
        progress.own_since = committed.own.as_ref().map(|(_, since)| committed.position.min(*since));
        progress.foreign_until = committed.foreign_until.min(committed.position);
        progress.inherited_ack = self.inherited_ack;
        progress
    }
}
