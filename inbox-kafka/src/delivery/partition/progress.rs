//! [`Progress`]: what Kafka has confirmed of one partition, as the consumer's checkpoints need it.

use std::collections::BTreeSet;
use std::sync::Arc;

use inbox_consumer::broker::LogProgress;
use inbox_core::uuid::Uuid;

use crate::delivery::commit::Commit;
use crate::delivery::crashes::Note;
use crate::delivery::signature::{Database, Signature};

#[derive(Debug, Default)]
pub(crate) struct Progress {
    /// `None` until Kafka has an offset. Nothing is delivered before that.
    stretch: Option<Stretch>,
    delivered_until: i64,
    /// The offsets after messages that Kafka has deleted unread. Nobody has acknowledged those, so a new stretch begins
    /// when a commit passes them.
    breaks: BTreeSet<i64>,
    /// Only an acknowledgement replaces it. So an owner that has no name yet, or gets no message, passes on what it has
    /// found.
    signature: Option<Signature>,
    /// The offset after the acknowledgements of all owners, confirmed or not.
    acked_until: i64,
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
    pub(super) fn inherit(&mut self, found: Commit) {
        self.begin(found.since, found.offset);
        self.signature = found.signature;
        self.acked_until = found.offset;
    }

    fn begin(&mut self, since: i64, offset: i64) {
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

    pub(super) fn note_ack(&mut self, offset: i64, database: Option<Database>) {
        self.signature = self.signature_of(database);
        self.acked_until = self.acked_until.max(offset + 1);
    }

    /// Returns the signature that the next acknowledgement for this database leaves.
    fn signature_of(&self, database: Option<Database>) -> Option<Signature> {
        Some(Signature::after(self.signature, self.acked_until, database?))
    }

    pub(super) fn note_deletion(&mut self, end: i64) {
        self.breaks.insert(end);
    }

    /// Notes that the client reads `offset` again. What was confirmed from there on is about other messages.
    pub(super) fn rewind(&mut self, offset: i64) {
        self.delivered_until = self.delivered_until.min(offset);
        self.breaks.retain(|end| *end <= offset);
        self.acked_until = self.acked_until.min(offset);
        self.signature = self.signature.map(|signature| signature.within(0, offset));
        if let Some(floor) = self.floor().map(|floor| floor.min(offset)) {
            self.begin(floor, floor);
        }
    }

    /// Returns the commit that moves the group to `offset`.
    pub(super) fn commit(&self, offset: i64, note: Option<Note>) -> Commit {
        let since = self.since(offset);
        Commit {
            offset,
            since,
            signature: self.signature.map(|signature| signature.within(since, offset)),
            note,
        }
    }

    fn since(&self, offset: i64) -> i64 {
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

    pub(crate) fn report(&self, partition: &Arc<str>, database: Option<Database>) -> Option<LogProgress> {
        let stretch = self.stretch?;
        let floor = stretch.floor.unsigned_abs();
        let mut report = LogProgress::new(Arc::clone(partition), stretch.name.to_string(), floor);
        report.since = Some(stretch.since.unsigned_abs());
        report.shared_until = stretch.began_at.unsigned_abs();
        report.delivered_until = floor.max(self.delivered_until.unsigned_abs());
        if let Some(signature) = self.signature_of(database) {
            let confirmed = signature.within(stretch.since, stretch.floor);
            report.own_since = Some(confirmed.own_since.unsigned_abs());
            report.foreign_until = confirmed.foreign_until.unsigned_abs();
        }
        Some(report)
    }
}
