//! The laws, with one file for each.

use crate::Law;
use crate::context::{Check, Context};

mod answers;
mod backlogs;
mod bad_input;
mod batches;
mod blocking;
mod busy_keys;
mod changes;
mod checkpoints;
mod clock;
mod count_old;
mod dead_letters;
mod durations;
mod early_end;
mod enqueue;
mod enqueue_batch;
mod enqueue_failed;
mod enqueue_locks;
mod enqueue_running;
mod fingerprint;
mod first;
mod groups;
mod handover;
mod isolation;
pub(crate) mod key_value;
mod leases;
mod limits;
mod listen;
mod long_purge;
mod model;
mod network;
mod once;
mod ordering_keys;
mod park;
mod pending_batches;
mod postpone;
mod purge;
mod races;
mod random_takes;
mod record_ages;
mod repair;
mod replace;
mod restore;
mod retention;
mod rollback;
mod same_transaction;
mod scan;
mod settle;
mod setup;
mod sizes;
mod statistics;
mod take;
mod take_batch;
mod take_bytes;
mod take_together;
pub(crate) mod time;
mod timers;
mod together;
mod tokens;
mod upgrade;
mod usable;

pub(crate) async fn check(law: Law, cx: &Context) -> Check {
    run(law, cx).await?;
    match cx.bystander() {
        Some(bystander) => bystander.check(cx).await,
        None => Ok(()),
    }
}

async fn run(law: Law, cx: &Context) -> Check {
    if law == Law::Checkpoints {
        let has_checkpoints = cx.fixture().connect().await?.checkpoints().is_some();
        cx.needs(has_checkpoints, "`InboxStore::checkpoints` returns `None`")?;
    }
    if needs_pending(law) {
        let has_pending = cx.fixture().connect().await?.pending().is_some();
        cx.needs(has_pending, "`Transactions::pending` returns `None`")?;
    }
    match law {
        Law::First => first::law(cx).await,
        Law::Rollback => rollback::law(cx).await,
        Law::Together => together::law(cx).await,
        Law::Once => once::law(cx).await,
        Law::Handover => handover::law(cx).await,
        Law::Usable => usable::law(cx).await,
        Law::SameTransaction => same_transaction::law(cx).await,
        Law::Groups => groups::law(cx).await,
        Law::Batches => batches::law(cx).await,
        Law::Purge => purge::law(cx).await,
        Law::Clock => clock::law(cx).await,
        Law::Isolation => isolation::law(cx).await,
        Law::Setup => setup::law(cx).await,
        Law::Upgrade => upgrade::law(cx).await,
        Law::BadInput => bad_input::law(cx).await,
        Law::Fingerprint => fingerprint::law(cx).await,
        Law::Statistics => statistics::law(cx).await,
        Law::Answers => answers::law(cx).await,
        Law::Park => park::law(cx).await,
        Law::Take => take::law(cx).await,
        Law::Settle => settle::law(cx).await,
        Law::DeadLetters => dead_letters::law(cx).await,
        Law::OrderingKeys => ordering_keys::law(cx).await,
        Law::Enqueue => enqueue::law(cx).await,
        Law::BusyKeys => busy_keys::law(cx).await,
        Law::Leases => leases::law(cx).await,
        Law::Retention => retention::law(cx).await,
        Law::TakeBatch => take_batch::law(cx).await,
        Law::PendingBatches => pending_batches::law(cx).await,
        Law::Scan => scan::law(cx).await,
        Law::Changes => changes::law(cx).await,
        Law::Repair => repair::law(cx).await,
        Law::EarlyEnd => early_end::law(cx).await,
        Law::LongPurge => long_purge::law(cx).await,
        Law::RecordAges => record_ages::law(cx).await,
        Law::Checkpoints => checkpoints::law(cx).await,
        Law::RandomTakes => random_takes::law(cx).await,
        Law::EnqueueBatch => enqueue_batch::law(cx).await,
        Law::Blocking => blocking::law(cx).await,
        Law::Postpone => postpone::law(cx).await,
        Law::TakeBytes => take_bytes::law(cx).await,
        Law::TakeTogether => take_together::law(cx).await,
        Law::EnqueueRunning => enqueue_running::law(cx).await,
        Law::EnqueueLocks => enqueue_locks::law(cx).await,
        Law::Listen => listen::law(cx).await,
        Law::Restore => restore::law(cx).await,
        Law::CountOld => count_old::law(cx).await,
        Law::EnqueueFailed => enqueue_failed::law(cx).await,
        Law::Replace => replace::law(cx).await,
        Law::Timers => timers::law(cx).await,
        Law::Limits => limits::law(cx).await,
        Law::Races => races::law(cx).await,
        Law::Model => model::law(cx).await,
        Law::KeyValue => key_value::law(cx).await,
        Law::Tokens => tokens::law(cx).await,
        Law::Durations => durations::law(cx).await,
        Law::Sizes => sizes::law(cx).await,
        Law::Backlogs => backlogs::law(cx).await,
        Law::Time => time::law(cx).await,
        Law::Network => network::law(cx).await,
    }
}

/// Returns the fixture's reason why it cannot run the law, or one that the law builds on.
pub(crate) fn excuse(law: Law, cx: &Context) -> Option<String> {
    let mut bases = builds_on(law).iter();
    cx.fixture()
        .cannot(law)
        .or_else(|| bases.find_map(|&base| excuse(base, cx)))
}

pub(crate) fn can_test(law: Law, cx: &Context) -> bool {
    excuse(law, cx).is_none()
}

/// Returns whether the store must have what the law tests. A fixture that promises all laws but some cannot mean those that
/// were added after it, or that need a method of the fixture.
pub(crate) fn is_promised(law: Law, cx: &Context) -> bool {
    !matches!(
        law,
        Law::Tokens
            | Law::Durations
            | Law::Sizes
            | Law::Backlogs
            | Law::Replace
            | Law::Timers
            | Law::KeyValue
            | Law::Upgrade
            | Law::EarlyEnd
            | Law::Network
    ) && cx.fixture().promises(law)
}

/// The laws for the required methods of `Pending`.
const PENDING: &[Law] = &[
    Law::Park,
    Law::Take,
    Law::Settle,
    Law::DeadLetters,
    Law::OrderingKeys,
    Law::Leases,
];

pub(crate) fn needs_pending(law: Law) -> bool {
    PENDING.contains(&law) || law == Law::Retention || builds_on(law).iter().copied().any(needs_pending)
}

/// A fixture cannot name laws that were added after it, so these inherit its reasons.
const fn builds_on(law: Law) -> &'static [Law] {
    match law {
        Law::TakeBatch
        | Law::PendingBatches
        | Law::Scan
        | Law::Changes
        | Law::Repair
        | Law::Enqueue
        | Law::BusyKeys => PENDING,
        Law::LongPurge => &[
            Law::Purge,
            Law::Retention,
            Law::Park,
            Law::Take,
            Law::Settle,
            Law::DeadLetters,
            Law::OrderingKeys,
            Law::Leases,
        ],
        Law::RandomTakes
        | Law::EnqueueBatch
        | Law::Blocking
        | Law::Postpone
        | Law::TakeBytes
        | Law::TakeTogether
        | Law::EnqueueRunning
        | Law::EnqueueLocks
        | Law::EnqueueFailed
        | Law::Replace
        | Law::Limits
        | Law::Listen => &[Law::TakeBatch, Law::Enqueue, Law::BusyKeys],
        Law::Restore => &[Law::Changes],
        Law::Races | Law::Model => &[Law::TakeBatch, Law::BusyKeys, Law::Retention],
        Law::Tokens | Law::Durations => &[Law::Model],
        Law::Sizes | Law::Backlogs => &[Law::Limits],
        Law::Timers => &[Law::Replace],
        Law::CountOld => &[Law::Purge],
        _ => &[],
    }
}
