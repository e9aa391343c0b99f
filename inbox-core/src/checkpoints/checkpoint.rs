//! [`Checkpoint`] and its component types. Their fields are part of the stored format.

use std::mem;
use std::ops::Range;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{Evidence, Ranges};
use crate::message::{Message, MessageId};
use crate::store::to_ticks;

/// A consumer group's progress through one partition of a broker's log, as stored in the group's database.
///
/// A record marks one message as finished. A checkpoint marks whole ranges of positions (offsets) as finished, and
/// survives when their records are purged. It is written after the commits it covers, so any backup that contains the
/// checkpoint also contains their effects. Consumers maintain checkpoints automatically; operators read them with
/// [`Inbox::checkpoints`](crate::Inbox::checkpoints).
///
/// The fields and methods use these terms:
///
/// - The *floor* is the position up to which the broker has the subscription's acks, such as Kafka's committed offset.
/// - A *gap* is the range from `next` to the floor: acked at the broker, but not yet accounted for in this database.
///   After a crash or a restore, the consumer rereads the gap and reprocesses any messages that the database lost.
/// - An *anchor* is a message that the checkpoint remembers by position, id and publish time. Looking it up shows
///   whether the log has been truncated or recreated.
/// - A *survey* backfills the checkpoint: it reads messages from the log, and marks those with a record as finished.
/// - The *seal* is a marker record whose timestamp reveals whether the records were restored without the checkpoints.
/// - A *tenure* is an epoch reported by the broker. It changes whenever the floor may have jumped or the log may have
///   been replaced.
///
/// In this example, the group started at 20. Its consumer was processing 100 to 109 when the backup was taken, and the
/// broker has acks up to 299. After the restore, the consumer rereads the gap:
///
/// ```text
/// 0         20                       100        110                     300
/// |---------|------------------------|----------|-----------------------|------> the log
///           reread_from              next       reached                 the broker's floor
///           [------- finished -------)
/// [------------- passed -------------)
///                                    [--------------- gap --------------)
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Checkpoint {
    /// The name of the broker subscription, such as a Kafka consumer group or a JetStream durable consumer.
    ///
    /// If the log is replaced by another with the same name, the old log's checkpoint is archived under a name such as
    /// `billing (former log 1)`.
    pub subscription: String,
    /// The log that this checkpoint tracks, such as a Kafka topic partition or a JetStream stream.
    pub partition: String,
    /// The first position whose ack is not yet accounted for. If the broker has acks at or above it, the consumer must
    /// check that the database has not lost those messages.
    pub next: u64,
    /// The exclusive upper bound of the positions that had been delivered when the checkpoint was last written. One
    /// slow message can keep `next` far behind this position.
    #[serde(default)]
    pub reached: u64,
    /// The lowest position from which the consumer may reprocess acked messages that have no record. Below it, such
    /// messages may have been skipped on purpose, for example by moving the subscription.
    pub reread_from: u64,
    /// The positions of messages that have a record, or had one before it was purged. With shards, the record is in the
    /// shard that the message is routed to.
    pub finished: Ranges,
    /// The positions of messages that belong to this shard and have no record, although other shards counted them as
    /// finished.
    ///
    /// Consumers remove these positions from the other shards' checkpoints. Otherwise, a message that later moves to
    /// one of those shards would be skipped without ever having been processed.
    #[serde(default)]
    pub left_out: Ranges,
    /// The lowest position at which this shard can conclude that one of its messages is `left_out` because it is not in
    /// `finished` and has no record.
    ///
    /// An earlier message may have been finished in another shard, or before the checkpoint was restarted.
    #[serde(default)]
    pub accountable_from: u64,
    /// The shard configuration of the consumers that write this checkpoint.
    #[serde(default)]
    pub sharding: Sharding,
    /// For each shard, the position below which no message was routed to it. Empty unless the last resharding added
    /// shards.
    #[serde(default)]
    pub shards_since: Vec<u64>,
    /// A range enclosing the positions that the shards disagreed on in any resharding so far: those that only some
    /// shards counted as finished, and those in a shard's `left_out`.
    ///
    /// These messages may have been processed since the resharding, so a shard restored from a backup older than
    /// `disputed_epoch` must not count them as finished.
    #[serde(default)]
    pub disputed: Range<u64>,
    /// The [epoch](Sharding::epoch) of the last resharding that found `disputed` positions, or zero if none did.
    #[serde(default)]
    pub disputed_epoch: u64,
    /// The positions that were finished under the subscription's previous message filters, oldest filter first.
    #[serde(default)]
    pub former: Vec<FormerFilter>,
    /// The positions that the subscription has moved past. The group may have processed any of these messages,
    /// including those that are not in `finished`.
    #[serde(default)]
    pub passed: Range<u64>,
    /// The positions whose messages may have a record but are not in `finished` yet. Purges keep those records until a
    /// consumer has checked the positions.
    #[serde(default)]
    pub unsurveyed: Option<Unsurveyed>,
    /// The timestamp of the group's *seal* that this checkpoint relies on.
    ///
    /// The seal is a marker record without a message. Consumers advance its timestamp before they add positions to
    /// `finished`, so a seal older than this value means that the records were restored without this checkpoint.
    #[serde(default)]
    pub sealed_at: Option<SystemTime>,
    /// The newest anchor: a known message that consumers look up to verify that the log has not been truncated or
    /// recreated. Positions after it are not [covered](Self::covers), so they are not skipped.
    pub anchor: Option<Anchor>,
    /// The value of `anchor` when a consumer last verified it against the log.
    ///
    /// If the log is replaced unnoticed, `anchor` advances to a message in the new log and still matches. This older
    /// anchor then reveals the replacement.
    pub checked_anchor: Option<Anchor>,
    /// The subscription's message filter, or an empty string if it has none. `finished` is valid only for messages that
    /// this filter selects.
    pub filter: String,
    /// The position at which the subscription started or to which it was last moved, if the broker reports it.
    pub since: Option<u64>,
    /// The subscription's *tenure*: an opaque epoch reported by the broker. It changes whenever the acked position may
    /// have jumped or the log may have been replaced, such as when the partition is reassigned.
    pub tenure: String,
    /// A random token that is replaced whenever a consumer finds that the database or the log has changed, for example
    /// after a restore. A new value tells other consumers to discard their earlier observations.
    pub generation: String,
    /// The number of attempts to reprocess the lost messages at `next`. After two unfinished attempts, the consumer
    /// suspects that one of those messages crashes the process.
    pub rereads: u32,
    /// A lower bound, by the store's clock, on when the messages at or above `next` were delivered.
    pub complete_at: SystemTime,
    /// When the checkpoint was last written, by the store's clock.
    pub written_at: SystemTime,
    /// Whether a consumer is running, or stopped with unfinished deliveries. While the checkpoint is open, purges
    /// measure the retention period back from `complete_at` instead of from the current time.
    pub is_open: bool,
    /// Whether an operator or a purge has [released](crate::Inbox::release_checkpoints) the checkpoint, so that it no
    /// longer delays purges. Cleared when a consumer resumes the checkpoint.
    #[serde(default)]
    pub is_released: bool,
    #[doc(hidden)]
    #[serde(default)]
    pub evidence: Evidence,
}

impl Checkpoint {
    /// Creates an open checkpoint with no finished positions.
    pub fn new(subscription: impl Into<String>, partition: impl Into<String>, next: u64, now: SystemTime) -> Self {
        let mut checkpoint = Self {
            subscription: subscription.into(),
            partition: partition.into(),
            next,
            reached: next,
            reread_from: next,
            since: None,
            finished: Ranges::default(),
            left_out: Ranges::default(),
            accountable_from: next,
            sharding: Sharding::default(),
            shards_since: Vec::new(),
            disputed: 0..0,
            disputed_epoch: 0,
            former: Vec::new(),
            passed: next..next,
            unsurveyed: None,
            sealed_at: None,
            anchor: None,
            checked_anchor: None,
            filter: String::new(),
            tenure: String::new(),
            generation: String::new(),
            rereads: 0,
            complete_at: now,
            written_at: now,
            is_open: true,
            is_released: false,
            evidence: Evidence::default(),
        };
        checkpoint.renew_generation();
        checkpoint
    }

    /// Decodes [`reread_from`](Self::reread_from), in which `u64::MAX` means that no message may be reprocessed.
    #[doc(hidden)]
    pub const fn rereadable(&self) -> Rereadable {
        match self.reread_from {
            u64::MAX => Rereadable::Nothing,
            position => Rereadable::From(position),
        }
    }

    #[doc(hidden)]
    pub const fn set_rereadable(&mut self, rereadable: Rereadable) {
        self.reread_from = match rereadable {
            Rereadable::From(position) => position,
            Rereadable::Nothing => u64::MAX,
        };
    }

    /// Returns whether the checkpoint *covers* `position`: the position is finished, and not after the
    /// [anchor](Self::anchor).
    ///
    /// Before skipping a covered message, verify that the log still contains the anchor message. A truncated or
    /// recreated log reuses positions.
    pub fn covers(&self, position: u64) -> bool {
        self.covered_around(position).is_some()
    }

    /// Returns the contiguous range of [covered](Self::covers) positions that contains `position`, or `None` if
    /// `position` is not covered.
    pub fn covered_around(&self, position: u64) -> Option<Range<u64>> {
        let finished = self.finished.around(position)?;
        let anchor = self.anchor?;
        (position <= anchor.position).then(|| finished.start..finished.end.min(anchor.position + 1))
    }

    /// Returns the position just after the [anchor](Self::anchor) (the newest message that identifies the log), or zero
    /// without an anchor.
    ///
    /// From this position on, the log could have been truncated and refilled with different messages unnoticed.
    pub fn recognized_until(&self) -> u64 {
        self.anchor.map_or(0, |anchor| anchor.position + 1)
    }

    /// Marks `positions` as finished, and removes them from [`left_out`](Self::left_out).
    pub fn cover(&mut self, positions: &Ranges) {
        self.finished.extend(positions.iter());
        self.left_out.remove(positions.iter());
    }

    /// Marks `positions` as not finished, under both the current filter and all previous filters.
    pub fn uncover(&mut self, positions: &Ranges) {
        self.finished.remove(positions.iter());
        for former in &mut self.former {
            former.finished.remove(positions.iter());
        }
    }

    /// Switches to the subscription filter `new`, and moves the finished positions into a [`former`](Self::former)
    /// entry for the old filter. Does nothing if the filter is unchanged.
    pub fn change_filter(&mut self, new: &str) {
        if self.filter == new {
            return;
        }
        let former = FormerFilter {
            filter: mem::replace(&mut self.filter, new.into()),
            finished: mem::take(&mut self.finished),
            recognized_until: self.recognized_until(),
            is_complete: true,
        };
        self.add_former(former);
    }

    /// Marks as *in doubt* the positions that `other`, another subscription's checkpoint for this partition, has moved
    /// past.
    ///
    /// The group may have processed those messages, but that is not certain enough to skip them.
    pub fn doubt_what_was_passed(&mut self, other: &Self) {
        let mut passed = Ranges::default();
        passed.add(other.passed.clone());
        let former = other.former.iter().map(|former| (&former.filter, &former.finished));
        for (filter, finished) in former.chain([(&other.filter, &passed)]) {
            let is_same = |former: &FormerFilter| former.filter == *filter && former.recognized_until == 0;
            let mut finished = finished.clone();
            if let Some(index) = self.former.iter().position(is_same) {
                finished.extend(self.former.remove(index).finished.iter());
            }
            self.add_former(FormerFilter {
                filter: filter.clone(),
                finished,
                recognized_until: 0,
                is_complete: false,
            });
        }
    }

    fn add_former(&mut self, former: FormerFilter) {
        if !former.finished.is_empty() {
            self.former.push(former);
        }
    }

    /// Clears the finished positions and the anchor, so that the checkpoint no longer skips any message.
    ///
    /// All [passed](Self::passed) positions become [unsurveyed](Self::unsurveyed): a consumer has to find their records
    /// before they count as finished again.
    pub fn cover_nothing(&mut self, now: SystemTime) {
        let finished = mem::take(&mut self.finished);
        if let Some((first, last)) = finished.iter().next().zip(finished.iter().next_back()) {
            self.passed = self.passed.start.min(first.start)..self.passed.end.max(last.end);
        }
        for former in &mut self.former {
            former.recognized_until = 0;
            former.is_complete = false;
        }
        self.anchor = None;
        self.checked_anchor = None;
        self.add_unsurveyed(self.passed.clone(), now);
    }

    /// Extends the [unsurveyed](Self::unsurveyed) range, whose records still need checking, to include `positions`.
    /// Purges then measure the retention period back from `since` or an earlier time.
    pub fn add_unsurveyed(&mut self, positions: Range<u64>, since: SystemTime) {
        if positions.is_empty() {
            return;
        }
        let unsurveyed = self.unsurveyed.get_or_insert_with(|| Unsurveyed {
            positions: positions.clone(),
            since,
            later: None,
        });
        let (from, time) = unsurveyed.later.unwrap_or((unsurveyed.positions.end, since));
        unsurveyed.positions =
            unsurveyed.positions.start.min(positions.start)..unsurveyed.positions.end.max(positions.end);
        unsurveyed.since = unsurveyed.since.min(since);
        unsurveyed.later = (from < unsurveyed.positions.end).then_some((from, time.min(since)));
    }

    /// Advances the start of the [unsurveyed](Self::unsurveyed) range past finished positions, and clears the range if
    /// it becomes empty.
    pub fn trim_unsurveyed(&mut self) {
        let Some(remaining) = &mut self.unsurveyed else { return };
        if let Some(finished) = self.finished.around(remaining.positions.start) {
            remaining.positions.start = finished.end;
        }
        if let Some((_, time)) = remaining.later.take_if(|(from, _)| *from <= remaining.positions.start) {
            remaining.since = time;
        }
        self.unsurveyed.take_if(|remaining| remaining.positions.is_empty());
    }

    /// Returns the state to display to operators: `open`, `closed` or `released`.
    pub const fn state(&self) -> &'static str {
        match (self.is_released, self.is_open) {
            (true, _) => "released",
            (false, true) => "open",
            (false, false) => "closed",
        }
    }

    /// Returns the time from which purges must measure the retention period to keep the records that this checkpoint
    /// needs, or `None` if the checkpoint does not delay purges.
    pub(crate) fn purge_limit(&self) -> Option<SystemTime> {
        let unsurveyed = self.unsurveyed.iter().map(|unsurveyed| unsurveyed.since);
        let limit = unsurveyed.chain(self.is_open.then_some(self.complete_at)).min();
        limit.filter(|_| !self.is_released)
    }

    /// Returns the last time at which a consumer is known to have been working on this checkpoint.
    pub(crate) fn last_active_at(&self) -> SystemTime {
        self.written_at.max(self.complete_at)
    }

    /// Replaces the [`generation`](Self::generation) token, which makes all consumers discard their earlier
    /// observations of the partition and check it again.
    pub fn renew_generation(&mut self) {
        self.generation = Uuid::new_v4().simple().to_string();
    }
}

/// Which acked messages a consumer may reprocess if it finds that they have no record.
#[doc(hidden)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rereadable {
    From(u64),
    /// No message may be reprocessed. The sharding has changed since a consumer last started on the partition, so a
    /// message without a record here may have been processed in its previous shard.
    Nothing,
}

/// A configuration for routing a group's messages to shards. A message stays in the same shard until the configuration
/// changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Sharding {
    /// The number of shards, at least one.
    pub shards: usize,
    /// The version that the application assigned to its function for routing messages to shards.
    pub version: u32,
    /// The number of times that the partition's sharding has changed.
    pub epoch: u64,
}

impl Sharding {
    /// Returns the sharding for a consumer configured with `shards` and `version`. The epoch is incremented if either
    /// differs from the current value.
    #[must_use]
    pub fn continued_with(self, shards: usize, version: u32) -> Self {
        let has_changed = (self.shards, self.version) != (shards, version);
        let epoch = self.epoch.saturating_add(has_changed.into());
        Self { shards, version, epoch }
    }
}

impl Default for Sharding {
    fn default() -> Self {
        Self {
            shards: 1,
            version: 0,
            epoch: 0,
        }
    }
}

/// The positions that the group finished in a partition under a previous filter or another subscription name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct FormerFilter {
    /// The subscription's message filter, in the broker's syntax.
    pub filter: String,
    /// The finished positions. A message at one of these positions is finished only if `filter` selects it.
    pub finished: Ranges,
    /// Whether the messages at the `finished` positions that `filter` does not select are known to have been left
    /// unprocessed. This is `false` if, for example, the filter belonged to another subscription.
    pub is_complete: bool,
    /// Only messages below this position may be skipped. From here on, the log may have been truncated and refilled
    /// with different messages.
    pub recognized_until: u64,
}

/// Log positions whose records must be kept until a consumer has matched them to messages.
///
/// Examples are messages processed before the first checkpoint, and messages that a crashed consumer may have processed
/// before the subscription was rewound. Their records are the only evidence that they are finished.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Unsurveyed {
    /// The positions that still need checking. The range is never empty, and may include finished positions.
    pub positions: Range<u64>,
    /// The time, by the store's clock, from which purges measure the retention period while this range exists.
    pub since: SystemTime,
    /// The start of the positions that were appended to the range later, and the time from which their records must be
    /// kept. That time replaces `since` once all earlier positions have been checked.
    later: Option<(u64, SystemTime)>,
}

/// Identifies a log by one of its messages: the id and publish time that a consumer saw at a position.
///
/// A log that is truncated or recreated reuses its positions. Before trusting a checkpoint, a consumer therefore
/// verifies that the log still has this message at this position.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Anchor {
    /// The position of the message.
    pub position: u64,
    id: [u8; 16],
    /// The publish time in nanoseconds since the Unix epoch, or zero if unknown. We use an integer because serde cannot
    /// serialize a `SystemTime` before 1970.
    published_nanos: i64,
}

impl Anchor {
    /// Returns whichever anchor has the higher position, or `None` if both are `None`.
    pub fn highest(a: Option<Self>, b: Option<Self>) -> Option<Self> {
        a.into_iter().chain(b).max_by_key(|anchor| anchor.position)
    }

    /// Returns the id of the message.
    pub fn id(&self) -> MessageId {
        MessageId::from_uuid(Uuid::from_bytes(self.id)).unwrap_or(MessageId::MAX)
    }

    /// Creates an anchor from the id and publish time of the message at `position`.
    pub fn new(position: u64, message: &Message) -> Self {
        let nanos = |time| to_ticks(time, Duration::from_nanos(1));
        Self {
            position,
            id: *message.id.as_bytes(),
            published_nanos: message.published_at.map_or(0, nanos),
        }
    }
}
