//! [`Checkpoint`]. The fields of these types are part of the stored format.

use std::mem;
use std::ops::Range;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{Evidence, Ranges};
use crate::message::{Message, MessageId};
use crate::store::to_ticks;

/// How far a consumer group has got in one partition of a broker's log, as its database knows it.
///
/// A record says that one message is finished. A checkpoint says that of whole ranges, and stays when their records are
/// purged. It is written after the commits that it covers, so a backup that has it also has their effects. Consumers
/// write checkpoints by themselves; operators read them with [`Inbox::checkpoints`](crate::Inbox::checkpoints).
///
/// In this example, the group has begun at 20. Its consumer was at work on 100 to 109 when the backup was made, and the
/// broker has the acks up to 299. After the restore, the *gap* is read again:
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
    /// Who reads the log at the broker, such as a Kafka group or a durable consumer. If another log has taken its name,
    /// its checkpoint stays under a name such as `billing (former log 1)`.
    pub subscription: String,
    /// The log, such as a partition of a topic, or a stream.
    pub partition: String,
    /// The position from which the broker's acknowledgements are not accounted for yet.
    pub next: u64,
    /// No delivery at or above this position had arrived at the last write. One slow message can keep `next` far behind
    /// it.
    #[serde(default)]
    pub reached: u64,
    /// Below this position, a message without a record may have been left out on purpose. It is not processed again.
    pub reread_from: u64,
    /// The positions whose messages have a record, or had one. With shards, that is in the message's own shard.
    pub finished: Ranges,
    /// The positions of this shard's messages that have no record, although other shards had counted them as finished.
    /// Consumers keep these out of the other shards' checkpoints, because a message can move there.
    #[serde(default)]
    pub left_out: Ranges,
    /// From this position on, a message of this shard is `left_out` if it is neither `finished` nor has a record. An
    /// earlier one may have been finished in another shard, or before the checkpoint began again.
    #[serde(default)]
    pub accountable_from: u64,
    /// How its consumers divide the messages among shards.
    #[serde(default)]
    pub sharding: Sharding,
    /// For each shard, the position below which it has had no messages. Empty unless the last change has added shards.
    #[serde(default)]
    pub shards_since: Vec<u64>,
    /// A range around the positions that only some shards had finished at a change of the sharding. Their messages may
    /// have been processed since, so a backup from before `disputed_epoch` must not cover them.
    #[serde(default)]
    pub disputed: Range<u64>,
    /// The last [epoch](Sharding::epoch) that has begun with `disputed` positions, or zero.
    #[serde(default)]
    pub disputed_epoch: u64,
    /// What was `finished` under the subscription's earlier filters, oldest first.
    #[serde(default)]
    pub former: Vec<FormerFilter>,
    /// The group may have processed the messages at these positions, also those that are not `finished`.
    #[serde(default)]
    pub passed: Range<u64>,
    /// Where messages may have a record that is not in `finished` yet. Purges wait for that.
    #[serde(default)]
    pub unsurveyed: Option<Unsurveyed>,
    /// The time that the group's *seal* was given before `finished` last grew. The seal is a record without a message.
    /// If it has an earlier time, the records were restored without this checkpoint.
    #[serde(default)]
    pub sealed_at: Option<SystemTime>,
    /// Recognizes the log. Positions after it are not [covered](Self::covers).
    pub anchor: Option<Anchor>,
    /// The anchor when a consumer last looked it up. A log can be replaced without a sign, and the anchor would follow.
    pub checked_anchor: Option<Anchor>,
    /// The subscription's filter, for which `finished` holds.
    pub filter: String,
    /// Where the subscription has begun or was last moved to, if the broker knows that.
    pub since: Option<u64>,
    /// The broker's name for the current run of the subscription.
    pub tenure: String,
    /// Changes whenever a consumer has found that the database or the log is not what it was.
    pub generation: String,
    /// How often consumers have begun to process lost messages at `next`.
    pub rereads: u32,
    /// The messages from `next` on were delivered after this time, by the store's clock.
    pub complete_at: SystemTime,
    /// The time of the last change, by the store's clock.
    pub written_at: SystemTime,
    /// Whether a consumer is running, or has left deliveries unfinished. Purges then count back from `complete_at`.
    pub is_open: bool,
    /// Whether an operator or a purge has [released](crate::Inbox::release_checkpoints) it since a consumer last
    /// continued it. Purges then do not wait for it.
    #[serde(default)]
    pub is_released: bool,
    #[doc(hidden)]
    #[serde(default)]
    pub evidence: Evidence,
}

impl Checkpoint {
    /// Creates an open checkpoint that covers nothing.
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

    /// Returns what [`reread_from`](Self::reread_from) stands for.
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

    /// Returns whether the message at a position is finished, provided that the log still has the
    /// [anchor](Self::anchor).
    pub fn covers(&self, position: u64) -> bool {
        self.covered_around(position).is_some()
    }

    /// Returns the positions next to `position` that are all [covered](Self::covers), if it is covered itself.
    pub fn covered_around(&self, position: u64) -> Option<Range<u64>> {
        let finished = self.finished.around(position)?;
        let anchor = self.anchor?;
        (position <= anchor.position).then(|| finished.start..finished.end.min(anchor.position + 1))
    }

    /// Returns the position after the [anchor](Self::anchor), or zero. From there on, the log may have other messages
    /// by now.
    pub fn recognized_until(&self) -> u64 {
        self.anchor.map_or(0, |anchor| anchor.position + 1)
    }

    /// Notes that the messages at these positions are finished.
    pub fn cover(&mut self, positions: &Ranges) {
        self.finished.extend(positions.iter());
        self.left_out.remove(positions.iter());
    }

    /// Notes that the messages at these positions are not finished, under any filter.
    pub fn uncover(&mut self, positions: &Ranges) {
        self.finished.remove(positions.iter());
        for former in &mut self.former {
            former.finished.remove(positions.iter());
        }
    }

    /// Moves what is finished to the [former](Self::former) filters, unless the filter is the same.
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

    /// Notes that the messages which another subscription has passed in this partition may be processed.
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

    /// Forgets what is finished, so that only a survey of the records can cover the [passed](Self::passed) positions
    /// again.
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

    /// Extends the [unsurveyed](Self::unsurveyed) positions, and makes purges count back from `since` at the latest.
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

    /// Takes what is finished off the start of the [unsurveyed](Self::unsurveyed) positions.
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

    /// Returns a word for operators: `open`, `closed` or `released`.
    pub const fn state(&self) -> &'static str {
        match (self.is_released, self.is_open) {
            (true, _) => "released",
            (false, true) => "open",
            (false, false) => "closed",
        }
    }

    /// Returns the time from which purges count back, if they wait for this checkpoint.
    pub(crate) fn purge_limit(&self) -> Option<SystemTime> {
        let unsurveyed = self.unsurveyed.iter().map(|unsurveyed| unsurveyed.since);
        let limit = unsurveyed.chain(self.is_open.then_some(self.complete_at)).min();
        limit.filter(|_| !self.is_released)
    }

    /// Returns the last sign of a consumer.
    pub(crate) fn last_active_at(&self) -> SystemTime {
        self.written_at.max(self.complete_at)
    }

    /// Makes all consumers check again what they have concluded from this checkpoint.
    pub fn renew_generation(&mut self) {
        self.generation = Uuid::new_v4().simple().to_string();
    }
}

/// Which messages of a gap may be processed again if they have no record.
#[doc(hidden)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rereadable {
    From(u64),
    /// The shards have changed since a consumer last began, so a message may have its effect in its former shard.
    Nothing,
}

/// One way to divide a group's messages among shards. While it holds, each message stays in its shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Sharding {
    /// The number of shards, at least one.
    pub shards: usize,
    /// The application's version of the function that chooses a message's shard.
    pub version: u32,
    /// How many shardings the partition has had before this one.
    pub epoch: u64,
}

impl Sharding {
    /// Returns the sharding of a consumer with these settings: this one, or else the next.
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

/// What the group has finished in a partition with another filter, or under another name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct FormerFilter {
    /// The filter, in the broker's words.
    pub filter: String,
    /// The messages at these positions are finished if the filter selects them.
    pub finished: Ranges,
    /// Whether the others there were left out. That is unknown if the filter was another subscription's.
    pub is_complete: bool,
    /// From this position on, the log may have other messages, so they are not skipped.
    pub recognized_until: u64,
}

/// Positions whose records must stay until a consumer has seen their messages: for example, those from before the first
/// checkpoint, or those that a crashed consumer may have processed before a rewind.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Unsurveyed {
    /// Not empty. Some of them may be finished.
    pub positions: Range<u64>,
    /// Purges count back from this time, by the store's clock.
    pub since: SystemTime,
    /// The positions from this one on were added afterwards, and only need this time.
    later: Option<(u64, SystemTime)>,
}

/// A message that was seen at a position. Logs are created again or truncated, and then reuse their positions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Anchor {
    /// The position of the message.
    pub position: u64,
    id: [u8; 16],
    /// Since 1970, because times before it cannot be serialized.
    published_nanos: i64,
}

impl Anchor {
    /// Returns the one with the highest position.
    pub fn highest(a: Option<Self>, b: Option<Self>) -> Option<Self> {
        a.into_iter().chain(b).max_by_key(|anchor| anchor.position)
    }

    /// Returns the id of the message.
    pub fn id(&self) -> MessageId {
        MessageId::from_uuid(Uuid::from_bytes(self.id)).unwrap_or(MessageId::MAX)
    }

    /// Describes a message by its id and the time at which it was published.
    pub fn new(position: u64, message: &Message) -> Self {
        let nanos = |time| to_ticks(time, Duration::from_nanos(1));
        Self {
            position,
            id: *message.id.as_bytes(),
            published_nanos: message.published_at.map_or(0, nanos),
        }
    }
}
