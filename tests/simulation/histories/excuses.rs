//! The closed list of reasons for which a message may be repeated, or stay lost. They are the guide's limits.
//!
//! Each follows from what the simulator has done, and never from what a consumer says. None excuses a false skip,
//! except after a restore that has [undone a move](Facts::has_undone_move).

use tokio::time::Instant;

use crate::actions::Action;
use crate::broker::Entry;
use crate::setting::{Kind, RETENTION, SECOND};
use crate::truth::{Deleter, Done, Facts, Loss, Service, Step};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Excuse {
    Operator,
    SecondCopy,
    RecordsDeleted,
    MessagesDeleted,
    SubscriptionChanged,
    NoCheckpoint,
    OtherDatabase,
    ShardsChanged,
}

/// Whether the consumer must have reported a loss as an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Report {
    Required,
    /// The broker no longer shows the ack, or an operator has asked for this.
    NotPossible,
}

impl Excuse {
    pub(crate) const ALL: [Self; 8] = [
        Self::Operator,
        Self::SecondCopy,
        Self::RecordsDeleted,
        Self::MessagesDeleted,
        Self::SubscriptionChanged,
        Self::NoCheckpoint,
        Self::OtherDatabase,
        Self::ShardsChanged,
    ];

    pub(crate) const fn in_the_guide(self) -> &'static str {
        match self {
            Self::Operator => "An operator has asked for it",
            Self::SecondCopy => "A producer has sent a second copy",
            Self::RecordsDeleted => "Records were deleted too early",
            Self::MessagesDeleted => "The broker has lost messages",
            Self::SubscriptionChanged => "The subscription has changed",
            Self::NoCheckpoint => "There was no checkpoint",
            Self::OtherDatabase => "Another database shares the subscription",
            Self::ShardsChanged => "The shards have not caught up",
        }
    }
}

impl Facts {
    fn steps_since(&self, time: Instant, actions: &[Action]) -> impl Iterator<Item = &Step> {
        (self.steps.iter()).filter(move |step| time <= step.at && actions.contains(&step.action))
    }

    fn happened_since(&self, time: Instant, actions: &[Action]) -> bool {
        self.steps_since(time, actions).next().is_some()
    }

    fn happened(&self, actions: &[Action]) -> bool {
        self.steps.iter().any(|step| actions.contains(&step.action))
    }

    /// Returns whether a restore has taken the data away that an operator had moved between shards.
    pub(crate) fn has_undone_move(&self, loss: Loss) -> bool {
        (self.steps_since(loss.backup_at, &[Action::MoveShards])).any(|step| step.at <= loss.at)
    }

    fn is_second_copy(&self, entry: Entry) -> bool {
        self.entries
            .iter()
            .any(|other| other.order == entry.order && *other != entry)
    }

    fn was_forgotten(&self, entry: Entry) -> bool {
        let forgets = self.steps.iter().filter(|step| step.action == Action::Forget);
        forgets
            .flat_map(|step| &step.entries)
            .any(|one| one.order == entry.order)
    }

    /// Counts the messages that the broker has lost from a position on.
    fn lost_from(&self, entry: Entry) -> usize {
        let steps = self.steps_since(self.steps[0].at, &[Action::Cut, Action::Compact, Action::Expire]);
        let is_later = |one: &&Entry| one.partition == entry.partition && entry.serial <= one.serial;
        steps.flat_map(|step| &step.entries).filter(is_later).count()
    }
}

fn first<const N: usize, T>(excuses: [(bool, T); N]) -> Option<T> {
    excuses.into_iter().find_map(|(holds, excuse)| holds.then_some(excuse))
}

/// The broker has delivered a message that was done, and it has run again.
pub(crate) fn for_repeat(
    facts: &Facts,
    service: Service,
    entry: Entry,
    done: &Done,
    has_checkpoints: bool,
) -> Option<Excuse> {
    let has_moved = facts.happened(&[Action::MoveShards]);
    let (_, deleter) = done.deleted.or(has_moved.then_some((done.at, Deleter::Library)))?;
    let (since, is_settled) = (done.rested_at.unwrap_or(facts.steps[0].at), done.settled_at.is_some());
    let unsettled = |actions| {
        let mut steps = facts.steps_since(since, actions);
        steps.any(|step| done.settled_at.is_none_or(|settled| step.at < settled))
    };
    // The library's own purges wait for a checkpoint, unless it is released.
    let was_abandoned = unsettled(&[
        Action::DropPartition,
        Action::Rename,
        Action::SwapVolume,
        Action::StartGreen,
        Action::StartWithoutCheckpoints,
    ]);
    // A survey reads each position once.
    let was_replayed = (facts.steps.iter()).any(|step| step.action == Action::Replay && step.at <= done.at);
    let last_swap = facts.steps_since(done.at, &[Action::SwapVolume]).last();
    let mut deletions = facts
        .steps_since(done.at, &[Action::Compact, Action::Expire])
        .chain(last_swap);
    let is_gone = deletions.any(|step| step.entries.contains(&entry));
    first([
        (
            facts.was_forgotten(entry) || facts.happened_since(since, &[Action::Reset]),
            Excuse::Operator,
        ),
        (unsettled(&[Action::Release]), Excuse::Operator),
        (facts.is_second_copy(entry), Excuse::SecondCopy),
        (
            !has_checkpoints || (!done.has_checkpoints && (!is_settled || was_replayed)),
            Excuse::NoCheckpoint,
        ),
        (
            facts.happened_since(done.at, &[Action::RestoreRecords]),
            Excuse::NoCheckpoint,
        ),
        (
            unsettled(&[Action::FailOver]) && facts.happened_since(since, &[Action::Crash, Action::Restore]),
            Excuse::NoCheckpoint,
        ),
        (!is_settled && deleter == Deleter::Stranger, Excuse::RecordsDeleted),
        // One process was still reading a gap again when the next had to report it.
        (
            done.effects.iter().any(|effect| effect.is_reread)
                && (facts.steps_since(since, &[Action::PurgeBlindly])).any(|step| step.at <= done.at),
            Excuse::RecordsDeleted,
        ),
        (
            was_abandoned || facts.happened(&[Action::Damage]),
            Excuse::RecordsDeleted,
        ),
        (
            unsettled(&[Action::ChangeFilter, Action::Move]),
            Excuse::SubscriptionChanged,
        ),
        (facts.lost_from(entry) > 1 || is_gone, Excuse::MessagesDeleted),
        (
            facts.steps_since(since, &[Action::Rename]).count() > 0
                && facts.happened(&[Action::ChangeFilter, Action::SwapVolume]),
            Excuse::SubscriptionChanged,
        ),
        (
            !is_settled && done.rested_at.is_none() && facts.happened(&[Action::Outage]),
            Excuse::NoCheckpoint,
        ),
        (
            has_moved
                && service == Service::Blue
                && facts.happened(&[Action::Restore, Action::FailOver, Action::SwapVolume]),
            Excuse::ShardsChanged,
        ),
        // The stop before the move may have left one shard's checkpoint behind.
        (
            has_moved && unsettled(&[Action::Storm, Action::Replay]),
            Excuse::ShardsChanged,
        ),
    ])
}

/// The consumer has read a message again that was done.
pub(crate) fn for_rerun(facts: &Facts, service: Service, entry: Entry, done: &Done) -> Option<Excuse> {
    // After a reset, nothing tells the acks of a log that returns from those of the one before it.
    let is_after = |action| facts.happened_since(done.at, &[action]);
    let is_unknown = is_after(Action::Reset) && is_after(Action::SwapVolume);
    // Its first run was a repetition too, which a restore has undone.
    let has_lost_repeat = facts.lost_repeats.contains(&(service, entry.serial));
    first([
        (facts.was_forgotten(entry) || is_unknown, Excuse::Operator),
        (has_lost_repeat, Excuse::SecondCopy),
    ])
}

/// The consumer has read a message again that it had never processed.
pub(crate) fn for_adoption(facts: &Facts, service: Service, entry: Entry) -> Option<Excuse> {
    let other = if service == Service::Blue {
        Service::Green
    } else {
        Service::Blue
    };
    let is_foreign = facts.acks.contains_key(&(other, entry.serial));
    // Only an owner's commit can name its database.
    let is_unnamed = facts.setting.kind != Kind::Owned || facts.happened(&[Action::StartWithoutCheckpoints]);
    first([
        (is_foreign && is_unnamed, Excuse::OtherDatabase),
        (
            facts.happened(&[Action::Cut, Action::SwapVolume]),
            Excuse::MessagesDeleted,
        ),
        (facts.happened(&[Action::ChangeFilter]), Excuse::SubscriptionChanged),
    ])
}

/// A restore has lost an acknowledged message, and it has not run again.
pub(crate) fn for_loss(facts: &Facts, entry: Entry, loss: Loss) -> Option<(Excuse, Report)> {
    use Report::{NotPossible, Required};
    let since = loss.rested_at.unwrap_or(facts.steps[0].at);
    let happened = |actions| facts.happened_since(since, actions);
    let took = |actions| {
        facts
            .steps_since(since, actions)
            .any(|step| step.entries.contains(&entry))
    };
    let is_owned = facts.setting.kind == Kind::Owned;
    let purges = [Action::Purge, Action::PurgeBlindly];
    // A purge in the history that the restore has ended does no harm. Without a retention, canaries are a minute apart.
    let harms = |step: &&Step| {
        let first = if facts.setting.retention.is_some() {
            since
        } else {
            facts.steps[0].at
        };
        (first..=loss.own_backup_at).contains(&step.at) || loss.at <= step.at
    };
    let has_purged = facts.steps_since(facts.steps[0].at, &purges).any(|step| harms(&step));
    // A consumer needs canaries from half a retention before its checkpoint. And a purge may be under way in a failover.
    let recently = loss.backup_at.checked_sub(2 * RETENTION).unwrap_or(since)..=loss.backup_at;
    let breaks = facts
        .steps_since(facts.steps[0].at, &[Action::Restore, Action::FailOver, Action::Stop])
        .map(|step| step.at);
    let was_interrupted = breaks
        .chain(facts.lone_starts.iter().skip(1).copied())
        .any(|at| recently.contains(&at));
    let in_flight = if happened(&[Action::Storm]) {
        4 * SECOND
    } else {
        SECOND / 50
    };
    let is_harmful = |at: &Instant| {
        (was_interrupted && (recently.contains(at) || loss.at <= *at)) || (loss.at..loss.at + in_flight).contains(at)
    };
    // The backup has no canary from the time of a partition that it does not know.
    let is_unknown = loss.known_partitions <= entry.partition;
    let has_purged = has_purged || (facts.purges.iter()).any(|at| is_harmful(at) || (is_unknown && loss.at <= *at));
    let is_unversioned = facts.setting.shards > 1 && facts.setting.shard_version.is_none();
    let may_be_purged = facts.setting.retention.is_none() || facts.published_at[entry.serial].elapsed() >= RETENTION;
    first([
        (
            facts.was_forgotten(entry) || happened(&[Action::Reset]),
            (Excuse::Operator, NotPossible),
        ),
        (happened(&[Action::RestoreRecords]), (Excuse::NoCheckpoint, NotPossible)),
        (facts.has_undone_move(loss), (Excuse::ShardsChanged, NotPossible)),
        (
            took(&[Action::Expire]) && happened(&[Action::SwapVolume, Action::Replay]),
            (Excuse::MessagesDeleted, NotPossible),
        ),
        (
            took(&[Action::Cut, Action::Compact, Action::SwapVolume]),
            (Excuse::MessagesDeleted, NotPossible),
        ),
        (
            happened(&[
                Action::Move,
                Action::Rename,
                Action::ChangeFilter,
                Action::DropPartition,
                Action::Damage,
            ]),
            (Excuse::SubscriptionChanged, NotPossible),
        ),
        (
            facts.acks[&(Service::Blue, entry.serial)].0 < loss.done_at && happened(&[Action::Replay]),
            (Excuse::SubscriptionChanged, NotPossible),
        ),
        (
            is_owned && happened(&[Action::Expire, Action::Cut]),
            (Excuse::MessagesDeleted, NotPossible),
        ),
        (
            is_owned && facts.happened(&[Action::StartGreen]),
            (Excuse::OtherDatabase, NotPossible),
        ),
        (
            is_unknown && (may_be_purged || took(&[Action::Expire]) || facts.setting.kind == Kind::WorkQueue),
            (Excuse::NoCheckpoint, NotPossible),
        ),
        (
            is_unknown && (!is_owned || loss.known_partitions == 0 || facts.setting.shards > 1),
            (Excuse::NoCheckpoint, Required),
        ),
        (
            took(&[Action::Expire]) || facts.setting.kind == Kind::WorkQueue,
            (Excuse::MessagesDeleted, Required),
        ),
        (
            happened(&[Action::Cut, Action::SwapVolume]),
            (Excuse::MessagesDeleted, Required),
        ),
        (facts.happened(&[Action::StartGreen]), (Excuse::OtherDatabase, Required)),
        (
            is_unversioned || happened(&[Action::MoveShards]),
            (Excuse::ShardsChanged, Required),
        ),
        (happened(&[Action::Release]), (Excuse::Operator, Required)),
        (has_purged, (Excuse::RecordsDeleted, Required)),
    ])
}
