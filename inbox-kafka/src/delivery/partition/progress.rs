//! [`Progress`] tracks how far a partition's offset has been committed, and reports that as [`LogProgress`].
//!
//! The consumer saves this progress in the database as a checkpoint, so that it can notice when the database loses
//! commits.

use std::collections::BTreeSet;
use std::sync::Arc;

use inbox_consumer::Fetched;
use inbox_consumer::broker::LogProgress;
use inbox_core::MessageId;
use inbox_core::uuid::Uuid;

use crate::delivery::commit::Commit;
use crate::delivery::crashes::CrashMarker;
use crate::delivery::database_tag::{DatabaseName, DatabaseTag};

#[derive(Debug, Default)]
pub(crate) struct Progress {
    /// `None` until the group has a committed offset for the partition. If it has none, we commit one before delivering
    /// any message.
    epoch: Option<Epoch>,
    delivered_until: i64,
    /// The end offset of each range of messages that Kafka deleted before we read them. A commit's metadata names a
    /// range of offsets that were all acked. Deleted messages were never acked, so that range must restart after them.
    deletion_ends: BTreeSet<i64>,
    /// The [`DatabaseTag`] for our commits.
    ///
    /// We load the tag from the previous owner's commit, and update it only when we ack a message. Until then, our
    /// commits repeat the previous owner's tag, even if we do not know our own database's name yet.
    tag: Option<DatabaseTag>,
    /// One past the highest offset acked by this or a previous owner, whether or not it has been committed yet.
    acked_until: i64,
    /// The [`Commit::last_ack`] that we found when the partition was assigned.
    inherited_ack: Option<(i64, MessageId)>,
    /// Our own highest ack, which replaces `inherited_ack` in our commits.
    last_ack: Option<(i64, MessageId)>,
}

/// A period during which we own the partition, and its committed offset moves only because we ack messages.
///
/// A new epoch starts when the offset jumps for another reason: the client moves backward, or we skip messages that
/// Kafka deleted. The new id tells the consumer that its earlier observations of the partition no longer hold.
#[derive(Debug, Clone, Copy)]
struct Epoch {
    /// Unique across processes. Reported as [`LogProgress::tenure`].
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
        self.inherited_ack = found.last_ack;
    }

    fn begin(&mut self, since: i64, offset: i64) {
        self.epoch = Some(Epoch {
            id: Uuid::new_v4(),
            since,
            began_at: offset,
            floor: offset,
        });
    }

    pub(crate) fn floor(&self) -> Option<i64> {
        self.epoch.map(|epoch| epoch.floor)
    }

    pub(super) fn record_delivery(&mut self, offset: i64) {
        self.delivered_until = self.delivered_until.max(offset + 1);
    }

    pub(super) fn record_ack(&mut self, offset: i64, id: Option<MessageId>, database: Option<DatabaseName>) {
        self.tag = self.tag_for(database);
        self.acked_until = self.acked_until.max(offset + 1);
        self.last_ack = self.last_ack.max(id.map(|id| (offset, id)));
    }

    /// Stops vouching for the previous owner's acks if `reread` shows that it derived other ids. Our commits replace
    /// its [`last_ack`](Commit::last_ack), so later owners could not find that out for themselves.
    pub(crate) fn compare_ids(&mut self, reread: &[Fetched<u64>]) {
        let (Some((offset, id)), Some(tag)) = (self.inherited_ack, &mut self.tag) else {
            return;
        };
        if (reread.iter()).any(|fetched| fetched.receipt == offset.unsigned_abs() && fetched.message.id != id) {
            tag.own_since = tag.own_since.max(offset + 1);
        }
    }

    /// Returns what `self.tag` would become if we now acked a message that was processed in `database`. Returns `None`
    /// if the database is unknown.
    fn tag_for(&self, database: Option<DatabaseName>) -> Option<DatabaseTag> {
        Some(DatabaseTag::after(self.tag, self.acked_until, database?))
    }

    pub(super) fn record_deletion(&mut self, end: i64) {
        self.deletion_ends.insert(end);
    }

    /// Forgets what we recorded about `offset` and later offsets. Called when the client moves back to `offset`, for
    /// example after Kafka truncated the log. Those offsets may now hold different messages.
    pub(super) fn rewind(&mut self, offset: i64) {
        self.delivered_until = self.delivered_until.min(offset);
        self.deletion_ends.retain(|end| *end <= offset);
        self.acked_until = self.acked_until.min(offset);
        self.tag = self.tag.map(|tag| tag.clamped(0, offset));
        for ack in [&mut self.inherited_ack, &mut self.last_ack] {
            ack.take_if(|(acked, _)| offset <= *acked);
        }
        if let Some(floor) = self.floor().map(|floor| floor.min(offset)) {
            self.begin(floor, floor);
        }
    }

    /// Builds the commit, including its metadata, that sets the group's offset to `offset`.
    pub(super) fn commit(&self, offset: i64, marker: Option<CrashMarker>) -> Commit {
        let since = self.since(offset);
        Commit {
            offset,
            since,
            tag: self.tag.map(|tag| tag.clamped(since, offset)),
            last_ack: self.last_ack.or(self.inherited_ack),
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

    /// Records that Kafka confirmed a commit.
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
        report.inherited_ack = self.inherited_ack.map(|(offset, id)| (offset.unsigned_abs(), id));
        if let Some(tag) = self.tag_for(database) {
            let confirmed = tag.clamped(epoch.since, epoch.floor);
            report.own_since = Some(confirmed.own_since.unsigned_abs());
            report.foreign_until = confirmed.foreign_until.unsigned_abs();
        }
        Some(report)
    }
}
