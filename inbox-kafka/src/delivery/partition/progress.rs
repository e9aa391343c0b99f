//! [`Progress`]: what Kafka has confirmed of one partition, as the consumer's checkpoints need it.

use std::collections::BTreeSet;
use std::sync::Arc;

use inbox_consumer::broker::LogProgress;
use inbox_core::uuid::Uuid;

use crate::delivery::commit::Commit;
use crate::delivery::crashes::CrashMarker;
use crate::delivery::database_tag::{DatabaseName, DatabaseTag};

#[derive(Debug, Default)]
pub(crate) struct Progress {
    /// `None` until Kafka has an offset. Nothing is delivered before that.
    epoch: Option<Epoch>,
    delivered_until: i64,
    /// The offsets after messages that Kafka has deleted unread. Nobody has acknowledged those, so a new stretch begins
    /// when a commit passes them.
    deletion_ends: BTreeSet<i64>,
    /// Only an acknowledgement replaces it. So an owner that has no name yet, or gets no message, passes on what it has
    /// found.
    tag: Option<DatabaseTag>,
    /// The offset after the acknowledgements of all owners, confirmed or not.
    acked_until: i64,
}

/// A time in which only the acknowledgements of this owner move the group's offset.
#[derive(Debug, Clone, Copy)]
struct Epoch {
    /// Unique among all processes.
    id: Uuid,
    since: i64,
    began_at: i64,
    floor: i64,
}

impl Progress {
    pub(super) fn inherit(&mut self, found: Commit) {
        self.begin(found.since, found.offset);
        self.tag = found.tag;
        self.acked_until = found.offset;
    }

    fn begin(&mut self, since: i64, offset: i64) {
        self.epoch = Some(Epoch {
            id: Uuid::new_v4(),
            since,
            began_at: offset,
            floor: offset,
        });
    }

    pub(super) fn floor(&self) -> Option<i64> {
        self.epoch.map(|epoch| epoch.floor)
    }

    pub(super) fn record_delivery(&mut self, offset: i64) {
        self.delivered_until = self.delivered_until.max(offset + 1);
    }

    pub(super) fn record_ack(&mut self, offset: i64, database: Option<DatabaseName>) {
        self.tag = self.tag_for(database);
        self.acked_until = self.acked_until.max(offset + 1);
    }

    /// Returns the signature that the next acknowledgement for this database leaves.
    fn tag_for(&self, database: Option<DatabaseName>) -> Option<DatabaseTag> {
        Some(DatabaseTag::after(self.tag, self.acked_until, database?))
    }

    pub(super) fn record_deletion(&mut self, end: i64) {
        self.deletion_ends.insert(end);
    }

    /// Notes that the client reads `offset` again. What was confirmed from there on is about other messages.
    pub(super) fn rewind(&mut self, offset: i64) {
        self.delivered_until = self.delivered_until.min(offset);
        self.deletion_ends.retain(|end| *end <= offset);
        self.acked_until = self.acked_until.min(offset);
        self.tag = self.tag.map(|tag| tag.clamped(0, offset));
        if let Some(floor) = self.floor().map(|floor| floor.min(offset)) {
            self.begin(floor, floor);
        }
    }

    /// Returns the commit that moves the group to `offset`.
    pub(super) fn commit(&self, offset: i64, marker: Option<CrashMarker>) -> Commit {
        let since = self.since(offset);
        Commit {
            offset,
            since,
            tag: self.tag.map(|tag| tag.clamped(since, offset)),
            marker,
        }
    }

    fn since(&self, offset: i64) -> i64 {
        let Some(epoch) = self.epoch.filter(|epoch| epoch.floor <= offset) else {
            return offset;
        };
        let passed = self.deletion_ends.range(..=offset).copied();
        passed.fold(epoch.since, i64::max)
    }

    /// Call this when Kafka has confirmed a commit.
    pub(crate) fn confirm(&mut self, Commit { offset, since, .. }: Commit) {
        self.deletion_ends.retain(|end| *end > since);
        match &mut self.epoch {
            Some(epoch) if epoch.since == since && epoch.floor <= offset => epoch.floor = offset,
            _ => self.begin(since, offset),
        }
    }

    pub(crate) fn report(&self, partition: &Arc<str>, database: Option<DatabaseName>) -> Option<LogProgress> {
        let epoch = self.epoch?;
        let floor = epoch.floor.unsigned_abs();
        let mut report = LogProgress::new(Arc::clone(partition), epoch.id.to_string(), floor);
        report.since = Some(epoch.since.unsigned_abs());
        report.shared_until = epoch.began_at.unsigned_abs();
        report.delivered_until = floor.max(self.delivered_until.unsigned_abs());
        if let Some(tag) = self.tag_for(database) {
            let confirmed = tag.clamped(epoch.since, epoch.floor);
            report.own_since = Some(confirmed.own_since.unsigned_abs());
            report.foreign_until = confirmed.foreign_until.unsigned_abs();
        }
        Some(report)
    }
}
