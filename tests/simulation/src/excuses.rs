//! The closed list of reasons for which a message may be repeated, or stay lost. They are the guide's limits.
//!
//! Each follows from what the simulator has done to the message's own partition, and never from what a consumer says. None excuses
//! a false skip, except after a restore that has [undone a move](Facts::has_undone_move).

use std::time::Duration;

use inbox_core::MessageId;
use tokio::time::Instant;

use crate::actions::Action;
use crate::alarms;
use crate::broker::Entry;
use crate::setting::{Kind, RETENTION, SECOND};
use crate::truth::{Deleter, Done, Facts, Loss, Service, Step};

/// Without a retention, a consumer notices a purge within this time.
pub const NOTICE: Duration = Duration::from_secs(65);

/// The time between two checkpoint updates, including their requests.
const ROUND: Duration = Duration::from_millis(1_200);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Excuse {
    Operator,
    SecondCopy,
    RecordsDeleted,
    MessagesDeleted,
    SubscriptionChanged,
    OtherName,
    NoCheckpoint,
    OtherDatabase,
    ShardsChanged,
    OtherIds,
    DiskReplaced,
    SecondRestore,
    AnchorDeleted,
    MovedWithoutCheckpoint,
}

/// What the consumer must at least have said of a loss that it has not repaired.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Demand {
    /// An error with its position.
    Error,
    /// An error with its position since this time, even if the message was not yet lost when the error was logged.
    ErrorSince(Instant),
    /// A warning with its position, because an operator may have wanted this.
    Warning,
    Nothing(Twin),
}

/// A harmless history that looks to the consumer like one with a loss.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Twin {
    Forgotten,
    NeverPublished,
    NeverRead,
    Purged,
    LeftOut,
    AckedBefore,
    /// The history breaks an assumption of the guide. The consumer usually logs an error without a position.
    Assumed,
}

impl Excuse {
    pub const ALL: [Self; 14] = [
        Self::Operator,
        Self::SecondCopy,
        Self::RecordsDeleted,
        Self::MessagesDeleted,
        Self::SubscriptionChanged,
        Self::OtherName,
        Self::NoCheckpoint,
        Self::OtherDatabase,
        Self::ShardsChanged,
        Self::OtherIds,
        Self::DiskReplaced,
        Self::SecondRestore,
        Self::AnchorDeleted,
        Self::MovedWithoutCheckpoint,
    ];

    pub const fn in_the_guide(self) -> &'static str {
        match self {
            Self::Operator => "An operator asked for it",
            Self::SecondCopy => "A producer published a duplicate",
            Self::RecordsDeleted => "Records were deleted too early",
            Self::MessagesDeleted => "The broker lost messages",
            Self::SubscriptionChanged => "The subscription changed",
            Self::OtherName => "The log has a different name",
            Self::NoCheckpoint => "There was no checkpoint",
            Self::OtherDatabase => "Another database shares the subscription",
            Self::ShardsChanged => "The shards have not caught up",
            Self::OtherIds => "The id source changed",
            Self::DiskReplaced => "A Kafka broker's disk was replaced just before the backup",
            Self::SecondRestore => "The database lost commits twice in a row",
            Self::AnchorDeleted => "JetStream deleted a message that had just finished",
            Self::MovedWithoutCheckpoint => "A shard had no checkpoint during resharding",
        }
    }
}

impl Twin {
    pub const IN_THE_GUIDE: [Self; 6] = [
        Self::Forgotten,
        Self::NeverPublished,
        Self::NeverRead,
        Self::Purged,
        Self::LeftOut,
        Self::AckedBefore,
    ];

    pub const fn in_the_guide(self) -> &'static str {
        match self {
            Self::Forgotten => "you want them left out",
            Self::NeverPublished => "they never existed",
            Self::NeverRead => "the group never read them",
            Self::Purged => "their records were purged",
            Self::LeftOut => "the group began after them",
            Self::AckedBefore => "the group had passed them before the backup",
            Self::Assumed => "",
        }
    }
}

impl Facts {
    /// Returns whether a restore has taken the data away that an operator had moved between shards.
    pub fn has_undone_move(&self, loss: Loss) -> bool {
        let is_between = |step: &Step| (loss.backup_at..=loss.at).contains(&step.at);
        self.steps
            .iter()
            .any(|step| step.action == Action::MoveShards && is_between(step))
    }
}

/// The history of one entry's partition.
#[derive(Clone, Copy)]
struct Case<'f> {
    facts: &'f Facts,
    entry: Entry,
}

impl<'f> Case<'f> {
    fn start(self) -> Instant {
        self.facts.steps[0].at
    }

    fn steps_since(self, time: Instant, actions: &[Action]) -> impl Iterator<Item = &'f Step> {
        let own = self
            .facts
            .steps
            .iter()
            .filter(move |step| step.partitions.contains(&self.entry.partition));
        own.filter(move |step| time <= step.at && actions.contains(&step.action))
    }

    fn happened_since(self, time: Instant, actions: &[Action]) -> bool {
        self.steps_since(time, actions).next().is_some()
    }

    fn happened(self, actions: &[Action]) -> bool {
        self.happened_since(self.start(), actions)
    }

    /// Returns whether one of these actions has taken the entry from the log, or from what the subscription selects.
    fn was_taken_since(self, time: Instant, actions: &[Action]) -> bool {
        self.steps_since(time, actions)
            .any(|step| step.entries.contains(&self.entry))
    }

    /// Returns whether one of these actions has put the subscription behind the entry.
    fn was_passed_since(self, time: Instant, actions: &[Action]) -> bool {
        self.steps_since(time, actions)
            .any(|step| Some(self.entry.position) < step.position)
    }

    /// Returns whether the log has lost the place of an owner's offset, so that this has begun again behind the entry.
    fn was_reset_since(self, time: Instant) -> bool {
        let was_unread = |step: &Step, one: &Entry| {
            self.facts
                .acks
                .get(&(Service::Blue, one.serial))
                .is_none_or(|(first, _)| step.at < *first)
        };
        let mut expiries = self
            .steps_since(time, &[Action::Expire])
            .filter(|step| Some(self.entry.position) < step.position);
        self.was_passed_since(time, &[Action::Cut])
            || expiries.any(|step| step.entries.iter().any(|one| was_unread(step, one)))
    }

    /// Returns the longest time between a purge's look at the checkpoints and its deletion.
    fn latency(self, since: Instant) -> Duration {
        if self.happened_since(since, &[Action::Storm]) {
            4 * SECOND
        } else {
            SECOND / 50
        }
    }

    /// Returns whether a commit reached a new primary before its process could notice the failover, and a crash or a
    /// rolling deployment also began in that window. The checkpoint then does not show which ids the commit used,
    /// unless it has an anchor from an earlier commit with those ids.
    fn was_in_unnoticed_failover(self, service: Service, done: &Done) -> bool {
        use Action::*;
        self.steps_since(self.start(), &[FailOver]).any(|failover| {
            let window = failover.at..failover.at + ROUND;
            let mut interruptions = self.steps_since(failover.at, &[Crash, RollOutIds, RollBackIds]);
            let has_original_id = done.first_id == self.entry.id();
            let has_anchor = self
                .facts
                .kept_only_one_id_source(service, failover.at, has_original_id);
            !has_anchor && window.contains(&done.first_at) && interruptions.any(|step| window.contains(&step.at))
        })
    }

    /// Returns whether the backup may have a checkpoint that is already past the entry, because of a swapped volume.
    ///
    /// An owner that has not yet noticed the swap writes its offset in the former, longer log. The next owner corrects
    /// that offset with its next delivery, so the partition must have been idle until the backup.
    fn was_behind_stale_offset(self, loss: Loss) -> bool {
        let Self { facts, entry } = self;
        let swaps = self.steps_since(self.start(), &[Action::SwapVolume]);
        let last_swap = swaps.filter(|swap| swap.at <= loss.own_backup_at).last();
        last_swap.is_some_and(|swap| {
            let mut former_log = swap.entries.iter().filter(|one| one.partition == entry.partition);
            let since_swap = swap.at..loss.own_backup_at;
            self.is_owned()
                && facts.swaps_under_consumers.contains(&swap.at)
                && former_log.any(|one| entry.position <= one.position)
                && !self.first_acks().any(|(_, at)| since_swap.contains(&at))
        })
    }

    /// Returns the time of a failover that removed the partition's checkpoint while the entry was in flight, if the
    /// entry was still in flight when the backup was taken.
    ///
    /// The new checkpoint starts after the messages in flight, and the first failover's error includes them. The backup
    /// has that checkpoint, so nothing checks those messages again.
    fn in_flight_since_failover(self, loss: Loss) -> Option<Instant> {
        let Self { facts, entry } = self;
        let (first_ack, _) = *facts.acks.get(&(Service::Blue, entry.serial))?;
        let failovers = self.steps_since(self.start(), &[Action::FailOver]).map(|step| step.at);
        let mut failovers = failovers.filter(|at| (*at..=first_ack).contains(&loss.own_backup_at));
        failovers.find(|at| {
            facts.setting.kind == Kind::Shared
                && facts.published_at[entry.serial] < *at + ROUND
                && facts.restored_no_checkpoint(*at, loss, entry.partition)
        })
    }

    /// Returns whether the broker deleted a later message that had just finished out of order, when the entry's record
    /// was already gone.
    ///
    /// The consumer then trusts its checkpoint only up to an anchor below the deleted message. Anchors are sparse that
    /// far behind the newest ack, so the checkpoint can stop covering the entry.
    fn was_below_deleted_anchor(self, record_deleted_at: Instant) -> bool {
        let mut compactions = self.steps_since(record_deleted_at, &[Action::Compact]);
        let uncovers = |step: &Step, deleted: &Entry| {
            let acked_at = |(one, at): (Entry, Instant)| (at <= step.at).then_some((one, at));
            let acks = || self.first_acks().filter_map(acked_at);
            self.entry.position < deleted.position
                && acks().any(|(one, at)| one == *deleted && step.at < at + ROUND)
                && acks().any(|(one, _)| deleted.position < one.position)
        };
        self.facts.setting.kind == Kind::Shared
            && compactions.any(|step| step.entries.iter().any(|deleted| uncovers(step, deleted)))
    }

    /// Returns whether messages moved between shards when the entry's record was already gone, and only some shards had
    /// the partition's checkpoint.
    ///
    /// A move keeps only the positions that all shards cover. A shard can lack a checkpoint if the consumers stopped
    /// right after their first start on a renamed subscription.
    fn was_moved_without_checkpoint(self, record_deleted_at: Instant) -> bool {
        let mut moves = self.facts.moves_without_checkpoint.iter();
        moves.any(|(at, partition)| record_deleted_at <= *at && *partition == self.entry.partition)
    }

    /// Returns whether the `loss` is that of a later copy, and the broker has lost this entry for good.
    ///
    /// Losses are tracked by id, so both entries share this one. The consumer can only report the copy's position,
    /// which the checker demands when it judges the copy.
    fn was_replaced_by_copy(self, loss: Loss) -> bool {
        let (_, last_ack) = self.facts.acks[&(Service::Blue, self.entry.serial)];
        let is_later_copy = |other: Entry| other.order == self.entry.order && self.entry.serial < other.serial;
        self.first_acks().any(|(other, _)| is_later_copy(other))
            && last_ack < loss.done_at
            && self.was_taken_since(self.start(), &[Action::Cut, Action::Compact])
    }

    /// Returns the entries of the partition that the blue service has acked, each with the time of its first ack.
    fn first_acks(self) -> impl Iterator<Item = (Entry, Instant)> {
        let acks = self
            .facts
            .acks
            .iter()
            .filter(|((service, _), _)| *service == Service::Blue);
        acks.map(move |((_, serial), (first, _))| (self.facts.entries[*serial], *first))
            .filter(move |(one, _)| one.partition == self.entry.partition)
    }

    /// Returns whether the backup had left the entry out, so that the restore has undone a rewind with its effect.
    fn was_left_out(self, loss: Loss) -> bool {
        let Self { facts, entry } = self;
        let mut filter_changes = self.steps_since(self.start(), &[Action::ChangeFilter]);
        facts.acks[&(Service::Blue, entry.serial)].0 < loss.done_at
            || loss.is_repeated
            || filter_changes.any(|step| step.at < loss.own_backup_at)
            || loss
                .rested_at
                .is_some_and(|rest| facts.published_at[entry.serial] < rest)
    }

    fn is_owned(self) -> bool {
        self.facts.setting.kind == Kind::Owned
    }

    fn first_copy(self) -> Entry {
        self.facts.entries[self.entry.order]
    }

    fn has_copy(self) -> bool {
        (self.facts.entries.iter()).any(|other| other.order == self.entry.order && *other != self.entry)
    }

    fn was_forgotten(self) -> bool {
        let forgets = self.facts.steps.iter().filter(|step| step.action == Action::Forget);
        forgets
            .flat_map(|step| &step.entries)
            .any(|one| one.order == self.entry.order)
    }

    /// Counts the messages that the broker has lost from the entry on.
    fn lost_from_here(self) -> usize {
        let steps = self.steps_since(self.start(), &[Action::Cut, Action::Compact, Action::Expire]);
        steps
            .flat_map(|step| &step.entries)
            .filter(|one| self.entry.serial <= one.serial)
            .count()
    }

    /// Returns whether another database has acknowledged a later message.
    fn was_passed_by_green(self) -> bool {
        let acked = self.facts.acks.keys().filter(|(service, _)| *service == Service::Green);
        let mut entries = acked.map(|(_, serial)| self.facts.entries[*serial]);
        entries.any(|one| one.partition == self.entry.partition && self.entry.position <= one.position)
    }
}

fn first<const N: usize, T>(excuses: [(bool, T); N]) -> Option<T> {
    excuses.into_iter().find_map(|(holds, excuse)| holds.then_some(excuse))
}

/// The broker has delivered a message that was done, and it has run again under this `id`.
pub fn for_repeat(
    facts: &Facts,
    service: Service,
    entry: Entry,
    id: MessageId,
    done: &Done,
    has_checkpoints: bool,
) -> Option<Excuse> {
    use Action::*;
    let case = Case { facts, entry };
    let may_lack_record = done.deleted.is_some() || done.ids.iter().any(|earlier| *earlier != id);
    if may_lack_record && facts.id_change.ends_after(facts.published_at[entry.serial]) {
        return Some(Excuse::OtherIds);
    }
    let has_moved = case.happened(&[MoveShards]);
    let (deleted_at, deleter) = done.deleted.or(has_moved.then_some((done.at, Deleter::Library)))?;
    let (since, is_settled) = (done.rested_at.unwrap_or(case.start()), done.settled_at.is_some());
    let unsettled = |actions| {
        let mut steps = case.steps_since(since, actions);
        steps.any(|step| done.settled_at.is_none_or(|settled| step.at < settled))
    };
    // The library's own purges wait for a checkpoint, unless it is released.
    let was_abandoned = unsettled(&[DropPartition, Rename, SwapVolume, StartGreen, StartWithoutCheckpoints]);
    // A survey reads each position once.
    let was_replayed = case.steps_since(case.start(), &[Replay]).any(|step| step.at <= done.at);
    let last_swap = case.steps_since(done.at, &[SwapVolume]).last();
    let is_gone = case.was_taken_since(done.at, &[Compact, Expire])
        || last_swap.is_some_and(|step| step.entries.contains(&entry));
    // The log between two swaps had no message at any anchor, so nothing showed that it was another one.
    let has_hidden_swap = case.steps_since(done.at, &[Expire]).any(|expiry| {
        let mut earlier_swaps = case.steps_since(done.at, &[SwapVolume]);
        let was_away = earlier_swaps.any(|swap| swap.at <= expiry.at) && case.happened_since(expiry.at, &[SwapVolume]);
        was_away && Some(entry.position) < expiry.position
    });
    // One process was still reading a gap again when the next had to report it.
    let was_reread_late = done.effects.iter().any(|effect| effect.is_reread)
        && case.steps_since(since, &[PurgeBlindly]).any(|step| step.at <= done.at);
    // The purge had read the checkpoints of the former primary.
    let mut failovers = case.steps_since(done.at, &[FailOver]);
    let was_purged_in_a_failover = failovers.any(|step| (step.at..step.at + case.latency(since)).contains(&deleted_at));
    first([
        (
            case.was_forgotten() || case.happened_since(since, &[Reset]),
            Excuse::Operator,
        ),
        (unsettled(&[Release]), Excuse::Operator),
        (case.has_copy(), Excuse::SecondCopy),
        (
            !has_checkpoints || (!done.has_checkpoints && (!is_settled || was_replayed)),
            Excuse::NoCheckpoint,
        ),
        (case.happened_since(done.at, &[Mirror]), Excuse::OtherName),
        (case.happened_since(done.at, &[RestoreRecords]), Excuse::NoCheckpoint),
        (
            unsettled(&[FailOver]) && case.happened_since(since, &[Crash, Restore]),
            Excuse::NoCheckpoint,
        ),
        (
            !is_settled && (deleter == Deleter::Stranger || was_purged_in_a_failover),
            Excuse::RecordsDeleted,
        ),
        (
            was_reread_late || was_abandoned || case.happened(&[Damage]),
            Excuse::RecordsDeleted,
        ),
        (unsettled(&[ChangeFilter, Move]), Excuse::SubscriptionChanged),
        (
            case.lost_from_here() > 1 || is_gone || has_hidden_swap,
            Excuse::MessagesDeleted,
        ),
        (
            case.happened_since(since, &[Rename]) && case.happened(&[ChangeFilter, SwapVolume]),
            Excuse::SubscriptionChanged,
        ),
        (
            !is_settled && done.rested_at.is_none() && case.happened(&[Outage]),
            Excuse::NoCheckpoint,
        ),
        (
            has_moved && service == Service::Blue && case.happened(&[Restore, FailOver, SwapVolume]),
            Excuse::ShardsChanged,
        ),
        // The stop before the move may have left one shard's checkpoint behind.
        (has_moved && unsettled(&[Storm, Replay]), Excuse::ShardsChanged),
        (case.was_below_deleted_anchor(deleted_at), Excuse::AnchorDeleted),
        (
            done.deleted.is_some() && case.was_moved_without_checkpoint(deleted_at),
            Excuse::MovedWithoutCheckpoint,
        ),
    ])
}

/// The consumer has read a message again that was done, and has run it under this `id`.
pub fn for_rerun(facts: &Facts, service: Service, entry: Entry, id: MessageId, done: &Done) -> Option<Excuse> {
    let case = Case { facts, entry };
    // After a reset, nothing tells the acks of a log that returns from those of the one before it.
    let is_unknown =
        case.happened_since(done.at, &[Action::Reset]) && case.happened_since(done.at, &[Action::SwapVolume]);
    // Its first run was a repetition too, which a restore has undone.
    let has_lost_repeat = facts.lost_repeats.contains(&(service, entry.serial));
    // Consumers allow for copies within half of their retention.
    let allowance = facts
        .setting
        .retention
        .map_or(RETENTION / 10, |retention| retention / 2);
    let is_late = case.first_copy().published_at + allowance < entry.published_at;
    // The message really was lost when the repair parked it. A later delivery under another id just ran first.
    let was_overtaken = facts.losses.contains_key(&(service, entry.id()))
        && done.first_id == id
        && done.effects.iter().all(|effect| effect.id != id && !effect.is_reread);
    let is_first_with_its_id = done.first_id != id && done.effects.iter().all(|effect| effect.id != id);
    // A process that repairs a loss has noticed the failover, and must write an anchor before it runs any message.
    let was_repair = done.effects.first().is_some_and(|effect| effect.is_reread);
    let has_hidden_ids = is_first_with_its_id && !was_repair && case.was_in_unnoticed_failover(service, done);
    first([
        (case.was_forgotten() || is_unknown, Excuse::Operator),
        (has_lost_repeat || is_late, Excuse::SecondCopy),
        (was_overtaken || has_hidden_ids, Excuse::OtherIds),
    ])
}

/// The consumer has read a message again that it had never processed.
pub fn for_adoption(facts: &Facts, service: Service, entry: Entry) -> Option<Excuse> {
    let case = Case { facts, entry };
    let other = if service == Service::Blue {
        Service::Green
    } else {
        Service::Blue
    };
    let is_foreign = facts.acks.contains_key(&(other, entry.serial));
    // Only an owner's commit can name its database.
    let is_unnamed = !case.is_owned() || case.happened(&[Action::StartWithoutCheckpoints]);
    first([
        (is_foreign && is_unnamed, Excuse::OtherDatabase),
        (
            case.happened(&[Action::Cut, Action::SwapVolume]),
            Excuse::MessagesDeleted,
        ),
        (case.happened(&[Action::ChangeFilter]), Excuse::SubscriptionChanged),
    ])
}

/// A restore has lost an acknowledged message, and it has not run again. `is_read` says whether the subscription would still get it.
pub fn for_loss(facts: &Facts, entry: Entry, loss: Loss, is_read: bool) -> Option<(Excuse, Demand)> {
    use Action::*;
    use Demand::{Error, ErrorSince, Nothing, Warning};
    let case = Case { facts, entry };
    let since = loss.rested_at.unwrap_or(case.start());
    let happened = |actions| case.happened_since(since, actions);
    let is_unknown = loss.known_partitions <= entry.partition || happened(&[Mirror]);
    let is_deleted = case.was_taken_since(since, &[Expire]) || facts.setting.kind == Kind::WorkQueue;
    // Without its acks, a log that begins later is all that the broker shows.
    let has_lost_acks = happened(&[SwapVolume, Replay, Move, Damage, Rename, ChangeFilter]);
    let is_of_a_new_log = happened(&[SwapVolume])
        || case
            .steps_since(since, &[Cut])
            .any(|step| step.at <= facts.published_at[entry.serial]);
    let was_moved = case.was_passed_since(since, &[Move, Damage]) || happened(&[Rename]);
    let was_passed = case.was_passed_since(since, &[Move, Damage]) || (case.is_owned() && case.was_reset_since(since));
    let was_passed_by_green = case.is_owned() && case.was_passed_by_green();
    // After a rewind, the broker has given it to the other database.
    let went_to_green = (facts.acks.get(&(Service::Green, entry.serial))).is_some_and(|(_, last)| loss.at <= *last);
    let is_before_start = case
        .steps_since(case.start(), &[Begin, Move, Damage])
        .any(|step| step.at < loss.done_at && Some(entry.position) < step.position);
    let was_left_out = is_before_start || case.was_left_out(loss);
    // The backup has left it out after an error, so only a rewind can have run it. A new name can be such a rewind.
    let was_reported = facts.alarms.iter().any(|alarm| {
        let is_in_backup = alarm.kind == alarms::Kind::Missing && alarm.at < loss.own_backup_at;
        is_in_backup && loss.is_repeated && alarm.names(entry.partition, entry.position)
    });
    let may_be_purged = facts.setting.retention.is_none() || facts.published_at[entry.serial].elapsed() >= RETENTION;
    let is_unversioned = facts.setting.shards > 1 && facts.setting.shard_version.is_none();
    let earlier_failover = case.in_flight_since_failover(loss);
    first([
        (
            case.was_forgotten() || happened(&[Reset]),
            (Excuse::Operator, Nothing(Twin::Forgotten)),
        ),
        (
            happened(&[RestoreRecords]),
            (Excuse::NoCheckpoint, Nothing(Twin::Assumed)),
        ),
        (
            facts.has_undone_move(loss),
            (Excuse::ShardsChanged, Nothing(Twin::Assumed)),
        ),
        (
            case.was_taken_since(since, &[Cut, Compact, SwapVolume, Damage]) || case.was_replaced_by_copy(loss),
            (Excuse::MessagesDeleted, Nothing(Twin::NeverPublished)),
        ),
        (
            is_deleted && (has_lost_acks || is_unknown),
            (Excuse::MessagesDeleted, Nothing(Twin::NeverPublished)),
        ),
        (
            !is_read || case.was_taken_since(since, &[ChangeFilter]),
            (Excuse::SubscriptionChanged, Nothing(Twin::NeverRead)),
        ),
        (
            (was_left_out && happened(&[Replay, Move])) || ((is_before_start || was_reported) && happened(&[Rename])),
            (Excuse::SubscriptionChanged, Nothing(Twin::LeftOut)),
        ),
        (
            went_to_green && !case.is_owned() && happened(&[Replay]),
            (Excuse::OtherDatabase, Nothing(Twin::NeverRead)),
        ),
        (
            (is_unknown && (was_passed || was_moved || facts.setting.hides_start))
                || (is_of_a_new_log && (was_passed || was_moved)),
            (Excuse::NoCheckpoint, Nothing(Twin::LeftOut)),
        ),
        (
            is_unknown && (may_be_purged || case.happened(&[Damage])),
            (Excuse::NoCheckpoint, Nothing(Twin::Purged)),
        ),
        (
            case.was_behind_stale_offset(loss),
            (Excuse::DiskReplaced, Nothing(Twin::AckedBefore)),
        ),
        (was_passed, (Excuse::SubscriptionChanged, Warning)),
        (was_passed_by_green, (Excuse::OtherDatabase, Warning)),
        (
            earlier_failover.is_some(),
            (Excuse::SecondRestore, earlier_failover.map_or(Error, ErrorSince)),
        ),
        (
            happened(&[Rename, ChangeFilter, Damage]) || facts.setting.hides_start && happened(&[Replay, Move]),
            (Excuse::SubscriptionChanged, Error),
        ),
        (
            is_unknown && (!case.is_owned() || loss.known_partitions == 0 || facts.setting.shards > 1),
            (Excuse::NoCheckpoint, Error),
        ),
        (
            is_deleted || happened(&[Cut, SwapVolume]),
            (Excuse::MessagesDeleted, Error),
        ),
        (case.happened(&[StartGreen]), (Excuse::OtherDatabase, Error)),
        (
            is_unversioned || happened(&[MoveShards]),
            (Excuse::ShardsChanged, Error),
        ),
        (happened(&[Release, DropPartition]), (Excuse::Operator, Error)),
        (facts.id_change.ends_after(since), (Excuse::OtherIds, Error)),
        (has_purged(case, loss, is_unknown), (Excuse::RecordsDeleted, Error)),
    ])
}

/// Returns whether a purge can explain that the entry has no record. One in the history that the restore has ended does no harm.
fn has_purged(case: Case<'_>, loss: Loss, is_unknown: bool) -> bool {
    let (facts, since) = (case.facts, loss.rested_at.unwrap_or(case.start()));
    let unnoticed_from = match facts.setting.retention {
        Some(_) => since,
        None => since.checked_sub(NOTICE).unwrap_or(case.start()),
    };
    let mut by_operators = case.steps_since(unnoticed_from, &[Action::Purge, Action::PurgeBlindly]);
    if by_operators.any(|step| step.at <= loss.own_backup_at || loss.at <= step.at) {
        return true;
    }
    // A consumer needs canaries from half a retention before its checkpoint, and writes none while it is away.
    let recently = loss.backup_at.checked_sub(2 * RETENTION).unwrap_or(since)..=loss.backup_at;
    let restores = case.steps_since(case.start(), &[Action::Restore, Action::FailOver]);
    let mut returns = restores
        .map(|step| step.at)
        .chain(facts.lone_starts.iter().skip(1).copied());
    let was_away = returns.any(|at| recently.contains(&at));
    // A purge may be under way in a failover. And a closed checkpoint spares no record until the next round has opened it.
    let was_closed = (facts.lone_starts.iter()).any(|at| (loss.own_backup_at..loss.at).contains(at));
    let mut latency = case.latency(since);
    if was_closed && case.happened_since(loss.at, &[Action::FailOver]) {
        latency = latency.max(ROUND);
    }
    let is_harmful = |at: &Instant| {
        let is_later = loss.at <= *at;
        (was_away && (recently.contains(at) || is_later)) || (is_later && (is_unknown || *at < loss.at + latency))
    };
    facts.purges.iter().any(is_harmful)
}
