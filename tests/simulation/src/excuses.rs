//! The reasons for which checkpoints cannot help, so that a message is repeated or stays lost as it would without them.
//! They are the guide's limits. Rarer histories get no excuse, and are [counted](Facts::failed_to_help) instead.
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
}

/// What the consumer must at least have said of a loss that it has not repaired.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Demand {
    /// An error with its position.
    Error,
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
    /// The history breaks an assumption of the guide. The consumer usually logs an error without a position.
    Assumed,
}

impl Excuse {
    pub const ALL: [Self; 10] = [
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
        (was_abandoned || case.happened(&[Damage]), Excuse::RecordsDeleted),
        (unsettled(&[ChangeFilter, Move]), Excuse::SubscriptionChanged),
        (case.lost_from_here() > 1 || is_gone, Excuse::MessagesDeleted),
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
    ])
}

/// The consumer has read a message again that was done, and has run it.
pub fn for_rerun(facts: &Facts, service: Service, entry: Entry, done: &Done) -> Option<Excuse> {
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
    first([
        (case.was_forgotten() || is_unknown, Excuse::Operator),
        (has_lost_repeat || is_late, Excuse::SecondCopy),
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
    // A process that sees a failover takes all acks for those of its own database.
    first([
        (is_foreign && case.happened(&[Action::FailOver]), Excuse::OtherDatabase),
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
    use Demand::{Error, Nothing, Warning};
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
            case.was_taken_since(since, &[Cut, Compact, SwapVolume, Damage]),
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
        (was_passed, (Excuse::SubscriptionChanged, Warning)),
        (was_passed_by_green, (Excuse::OtherDatabase, Warning)),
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
        (
            facts.records_expire || has_purged(case, loss, is_unknown),
            (Excuse::RecordsDeleted, Error),
        ),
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
