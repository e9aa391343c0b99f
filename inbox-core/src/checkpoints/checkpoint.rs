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
/// Each processed message leaves a deduplication record, but old records get purged. A checkpoint lists whole ranges of
/// positions (offsets) as finished, so a replay can still skip those messages after the purge. Consumers maintain
/// checkpoints automatically; operators read them with [`Inbox::checkpoints`](crate::Inbox::checkpoints).
///
/// A checkpoint also reveals a database restore. It is written after the commits that it lists, so any backup that
/// contains the checkpoint also contains their effects. A restore therefore leaves the checkpoint behind the broker,
/// and the consumer checks the messages in between.
///
/// The fields and methods use these terms:
///
/// - The *floor* is the position up to which the broker has the subscription's acks, such as Kafka's committed offset.
/// - A *gap* is the range from the checkpoint's position, `next`, to the floor. After a crash or a restore, the
///   consumer reads the gap's messages from the log again, and reprocesses any that the database lost.
/// - For *anchor*, see [`Anchor`].
/// - For *survey*, see [`Unsurveyed`].
/// - For *seal*, see [`sealed_at`](Self::sealed_at).
/// - For *tenure*, see [`tenure`](Self::tenure).
///
/// In this example, the group started at 20. Its consumer was processing 100 to 109 when a backup was taken. The backup
/// is restored when the broker has acks up to 299, so the consumer checks 100 to 299:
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
    /// The checkpoint's position in the log: the first message whose ack it has not recorded yet.
    ///
    /// If `next` is 100 and the broker has acks up to 299, the database may have been restored from a backup. The
    /// consumer must then check that the database has not lost messages 100 to 299.
    pub next: u64,
    /// One past the highest position that had been delivered when the checkpoint was last written.
    ///
    /// This can be far ahead of `next`, because `next` cannot pass a slow message that is still unacked.
    #[serde(default)]
    pub reached: u64,
    /// The lowest position at which the consumer may reprocess a message that a database restore has lost.
    ///
    /// We recognize a lost message by its having an ack but no deduplication record. Below this position, such a
    /// message may have been skipped on purpose instead, for example by an offset reset.
    pub reread_from: u64,
    /// The positions of processed messages. They stay listed after the messages' deduplication records are purged.
    ///
    /// With shards, this also includes messages that were routed to other shards and are assumed to be processed there.
    pub finished: Ranges,
    /// The positions of messages that were routed to this shard and acked, but that this shard has no record of.
    ///
    /// The other shards assume that we processed our acked messages, and list them as finished. If a resharding moved
    /// such a message to one of those shards, a replay would wrongly skip it. Consumers therefore remove these
    /// positions from the other shards' checkpoints.
    #[serde(default)]
    pub left_out: Ranges,
    /// The lowest position at which this shard can tell that it never processed one of its messages.
    ///
    /// From here on, an acked message that has no record and is not in `finished` can be added to `left_out`. An
    /// earlier message may have been processed anyway: in another shard, or before this checkpoint lost some of its
    /// `finished` positions. For example, if the first checkpoint was created at 300, a missing record at 250 says
    /// nothing about this shard. A rewind to 200 lowers this position to 200.
    #[serde(default)]
    pub accountable_from: u64,
    /// The shard configuration of the consumers that write this checkpoint.
    #[serde(default)]
    pub sharding: Sharding,
    /// The log position at which each shard was added, by shard index. Empty unless the last resharding added shards.
    ///
    /// For example, `[0, 0, 200]` means that the third shard received no message below position 200.
    #[serde(default)]
    pub shards_since: Vec<u64>,
    /// One range that spans all positions on which the shards have disagreed in any resharding.
    ///
    /// The shards disagree on a position if only some list it as finished, or if one lists it in `left_out`.
    ///
    /// Suppose that only shard A lists position 7 as finished. The resharding marks 7 as unfinished, and a replay may
    /// then process the message. If A is later restored from an older backup, it lists 7 as finished again, but lacks
    /// the replay's effects. This range tells us which of A's positions not to trust.
    #[serde(default)]
    pub disputed: Range<u64>,
    /// The [sequence number](Sharding::epoch) of the last resharding in which the shards disagreed on which positions
    /// are finished, or zero if they never did.
    ///
    /// A shard restored from a backup older than that resharding must not count the `disputed` positions as finished.
    #[serde(default)]
    pub disputed_epoch: u64,
    /// The positions that were finished under the subscription's previous message filters, oldest filter first.
    #[serde(default)]
    pub former: Vec<FormerFilter>,
    /// The positions that the subscription has moved past, whether or not we know that their messages were processed.
    ///
    /// If the broker replays such a message and it is not in `finished`, we cannot assume that it is new. It may have
    /// been processed, and its deduplication record purged since.
    #[serde(default)]
    pub passed: Range<u64>,
    /// Positions whose messages may have been processed, but are not listed in `finished` yet.
    ///
    /// The [survey](Unsurveyed) works through these positions. Purges keep their records until it has checked them.
    #[serde(default)]
    pub unsurveyed: Option<Unsurveyed>,
    /// A copy of the timestamp on the *seal*, a marker record that is stored among the deduplication records but
    /// belongs to no message.
    ///
    /// Before a consumer adds positions to `finished`, it advances the seal's timestamp and copies it here. If someone
    /// later restores only the records from a backup, the seal becomes older than this copy. That tells us that
    /// `finished` may list messages whose effects are gone.
    #[serde(default)]
    pub sealed_at: Option<SystemTime>,
    /// The newest [`Anchor`], which consumers look up to verify that the log was not truncated or recreated.
    ///
    /// The lookup proves nothing about later positions, so a replay [never skips](Self::covers) those.
    pub anchor: Option<Anchor>,
    /// The value of `anchor` when a consumer last verified it.
    ///
    /// Suppose that the topic is recreated unnoticed. `anchor` then advances to a message of the new topic, so looking
    /// it up shows nothing wrong. Finding a different message at this older anchor's position reveals the change.
    pub checked_anchor: Option<Anchor>,
    /// The subscription's message filter, or an empty string if it has none. `finished` is valid only for messages that
    /// this filter selects.
    pub filter: String,
    /// The position at which the subscription started or to which it was last moved, if the broker reports it.
    pub since: Option<u64>,
    /// The *tenure*, an opaque epoch that the broker reports for the subscription.
    ///
    /// It changes whenever the floor may have jumped or the log may have been replaced, as in a rebalance.
    pub tenure: String,
    /// A random token by which one consumer tells the others to discard what they know about the partition.
    ///
    /// A consumer replaces the token when it finds that the database or the log has changed, as after a restore.
    pub generation: String,
    /// How often consumers have started to reprocess the same batch of messages that a database restore has lost.
    ///
    /// After two attempts that never finished, the consumer suspects that one of the messages crashes the process.
    pub rereads: u32,
    /// The time up to which the checkpoint is complete, by the store's clock. No message at or above position `next`
    /// was delivered before this time.
    pub complete_at: SystemTime,
    /// When the checkpoint was last written, by the store's clock.
    pub written_at: SystemTime,
    /// Whether a consumer is running, or has stopped with unfinished deliveries.
    ///
    /// The checkpoint may then not list the latest processed messages, so only their deduplication records prevent a
    /// second run. To keep those records, purges count the retention period back from `complete_at` instead of from
    /// now.
    pub is_open: bool,
    /// Whether purges have stopped waiting for this checkpoint, and may delete records that it still needs.
    ///
    /// An operator can [release](crate::Inbox::release_checkpoints) a checkpoint, and a purge releases one that has
    /// been stuck for too long. The flag is cleared when a consumer resumes the checkpoint.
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

    /// Returns which acked messages the consumer may reprocess if the database has lost them. This decodes
    /// [`reread_from`](Self::reread_from), in which `u64::MAX` means none.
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

    /// Returns whether the checkpoint *covers* `position`, meaning that a replay may skip the message there.
    ///
    /// The position must be finished, and not after the [anchor](Self::anchor). Before you skip, verify that the log
    /// still contains the anchor message. A truncated or recreated log reuses positions for new messages.
    pub fn covers(&self, position: u64) -> bool {
        self.covered_around(position).is_some()
    }

    /// Returns the contiguous range around `position` that a replay [may skip](Self::covers) as finished, or `None` if
    /// `position` itself may not be skipped.
    pub fn covered_around(&self, position: u64) -> Option<Range<u64>> {
        let finished = self.finished.around(position)?;
        let anchor = self.anchor?;
        (position <= anchor.position).then(|| finished.start..finished.end.min(anchor.position + 1))
    }

    /// Returns the position below which we can verify that the broker's log is unchanged.
    ///
    /// We verify the log by looking up the [anchor](Self::anchor). That lookup would miss a truncation after the
    /// anchor, so the result is the anchor's position plus one. It is zero without an anchor.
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

    /// Switches to the subscription filter `new`. Does nothing if the filter is unchanged.
    ///
    /// The finished positions are valid only for messages that the old filter selected. They therefore move to
    /// [`former`](Self::former), together with that filter.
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

    /// Marks the positions that another subscription has moved past as "possibly processed". `other` is that
    /// subscription's checkpoint for this partition.
    ///
    /// That is not certain enough to skip those messages. If one is delivered and has no record, the consumer reports
    /// that its effects may be repeated.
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

    /// Queues `positions` for the [survey](Unsurveyed), by extending [`unsurveyed`](Self::unsurveyed).
    ///
    /// To keep their records for the survey, purges count the retention period back from `since` (or an earlier time)
    /// instead of from now.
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

    /// Drops finished positions from the start of [`unsurveyed`](Self::unsurveyed). Clears the range if it becomes
    /// empty.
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

    /// Returns the time from which purges must count the retention period back, in place of the current time.
    ///
    /// This keeps the records of messages that the checkpoint does not list as finished yet. Returns `None` if purges
    /// need not wait for this checkpoint.
    pub(crate) fn purge_limit(&self) -> Option<SystemTime> {
        let unsurveyed = self.unsurveyed.iter().map(|unsurveyed| unsurveyed.since);
        let limit = unsurveyed.chain(self.is_open.then_some(self.complete_at)).min();
        limit.filter(|_| !self.is_released)
    }

    /// Returns the last time at which a consumer is known to have been working on this checkpoint.
    pub(crate) fn last_active_at(&self) -> SystemTime {
        self.written_at.max(self.complete_at)
    }

    /// Replaces the [`generation`](Self::generation) token. A consumer that sees a new token discards what it knows
    /// about the partition, and compares the checkpoint with the broker again.
    pub fn renew_generation(&mut self) {
        self.generation = Uuid::new_v4().simple().to_string();
    }
}

/// Which messages a consumer may reprocess after a database restore, when it finds them acked but without a record.
#[doc(hidden)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rereadable {
    From(u64),
    /// No acked message may be reprocessed as lost, because the shard configuration has just changed. A message that
    /// has no record in this shard may have been processed in the shard that it belonged to before.
    ///
    /// This lasts until a consumer next starts on the partition.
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
    /// The ranges that the subscription finished. They also span messages that `filter` excluded, which do not count as
    /// finished.
    pub finished: Ranges,
    /// Whether we know that the group never processed the messages that `filter` excluded from the `finished` ranges.
    /// If so, a replay can treat those messages as new.
    ///
    /// This is `false` if, for example, the filter belonged to another subscription.
    pub is_complete: bool,
    /// A replay may skip finished messages only below this position. We cannot verify the log from here on: it may have
    /// been truncated, so that new messages now have the same positions.
    pub recognized_until: u64,
}

/// Log positions whose messages may have been processed, but that the checkpoint does not list as finished yet.
///
/// Only its deduplication record shows that such a message is finished. Purges therefore keep the records until a
/// *survey* has checked them: a background scan that reads the messages from the log, and marks those with a record as
/// finished. Examples of such messages:
///
/// - Messages that were processed before the first checkpoint existed.
/// - Messages that a consumer may have processed just before it crashed and the subscription was rewound.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Unsurveyed {
    /// The positions that still need checking. The range is never empty, and may include finished positions.
    pub positions: Range<u64>,
    /// Purges count the retention period back from this time instead of from now, so that they keep the records of the
    /// messages at `positions`. By the store's clock.
    pub since: SystemTime,
    /// A more recent `since` for the end of the range, so that purges can catch up before the whole range is checked.
    ///
    /// For example, 0..100 is added on Monday and 100..200 on Friday, which gives `(100, Friday)`. Once the positions
    /// below 100 are checked, `since` advances from Monday to Friday.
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
