//! [`Progress`]: what Kafka has confirmed of one partition, as the consumer's checkpoints need it.

use std::collections::BTreeSet;
use std::sync::Arc;

use inbox_consumer::broker::LogProgress;
use inbox_core::uuid::Uuid;

use crate::commit::Commit;

#[derive(Debug, Default)]
pub(crate) struct Progress {
    /// `None` until Kafka has an offset. Nothing is delivered before that.
    stretch: Option<Stretch>,
    delivered_until: i64,
    /// The offsets after messages that Kafka has deleted unread. Nobody has acknowledged those, so a new stretch begins when
    /// a commit passes them.
    breaks: BTreeSet<i64>,
}

/// A time in which only the acknowledgements of this owner move the group's offset.
#[derive(Debug, Clone, Copy)]
struct Stretch {
    /// Unique among all processes.
    name: Uuid,
    since: i64,
    began_at: i64,
    floor: i64,
}

impl Progress {
    pub(super) fn begin(&mut self, since: i64, offset: i64) {
        self.stretch = Some(Stretch {
            name: Uuid::new_v4(),
            since,
            began_at: offset,
            floor: offset,
        });
    }

    pub(super) fn floor(&self) -> Option<i64> {
        self.stretch.map(|stretch| stretch.floor)
    }

    pub(super) fn note_delivery(&mut self, offset: i64) {
        self.delivered_until = self.delivered_until.max(offset + 1);
    }

    pub(super) fn note_deletion(&mut self, end: i64) {
        self.breaks.insert(end);
    }

    /// Notes that the client reads `offset` again. What was confirmed from there on is about other messages.
    pub(super) fn rewind(&mut self, offset: i64) {
        self.delivered_until = self.delivered_until.min(offset);
        self.breaks.retain(|end| *end <= offset);
        if let Some(floor) = self.floor().map(|floor| floor.min(offset)) {
            self.begin(floor, floor);
        }
    }

    /// Returns the [`since`](Commit::since) for a commit of `offset`.
    pub(super) fn since(&self, offset: i64) -> i64 {
        let Some(stretch) = self.stretch.filter(|stretch| stretch.floor <= offset) else {
            return offset;
        };
        let passed = self.breaks.range(..=offset).copied();
        passed.fold(stretch.since, i64::max)
    }

    /// Call this when Kafka has confirmed a commit.
    pub(crate) fn confirm(&mut self, Commit { offset, since, .. }: Commit) {
        self.breaks.retain(|end| *end > since);
        match &mut self.stretch {
            Some(stretch) if stretch.since == since && stretch.floor <= offset => stretch.floor = offset,
            _ => self.begin(since, offset),
        }
    }

    pub(crate) fn report(&self, partition: &Arc<str>) -> Option<LogProgress> {
        let stretch = self.stretch?;
        let floor = stretch.floor.unsigned_abs();
        let mut report = LogProgress::new(Arc::clone(partition), stretch.name.to_string(), floor);
        report.since = Some(stretch.since.unsigned_abs());
        report.shared_until = stretch.began_at.unsigned_abs();
        report.delivered_until = floor.max(self.delivered_until.unsigned_abs());
        Some(report)
    }
}
