//! The laws (conformance tests), one module each. Every store must pass those in [`required`]. The others test optional
//! capabilities.

use crate::Law;
use crate::applicability::{NO_PENDING, needs_pending};
use crate::context::{Check, Context, Problem};

mod answers;
mod checkpoints;
pub(crate) mod key_value;
mod pending;
mod pending_extras;
pub(crate) mod required;
mod upkeep_extras;

pub(crate) async fn check(law: Law, cx: &Context) -> Check {
    run(law, cx).await?;
    check_control_group(cx).await
}

async fn check_control_group(cx: &Context) -> Check {
    let Some(control_group) = cx.control_group() else {
        return Ok(());
    };
    let Some(change) = cx.retry(|| control_group.find_change()).await? else {
        return Ok(());
    };
    cx.step("checked a second consumer group that has the same message ids, and that this test never used");
    let problem = Problem::new("no change in that group", change);
    Err(problem.because("a statement that this test called ignores the group, and matches by message id alone"))
}

async fn run(law: Law, cx: &Context) -> Check {
    if law == Law::Checkpoints {
        let has_checkpoints = cx.fixture().connect().await?.checkpoints().is_some();
        cx.needs(has_checkpoints, "`InboxStore::checkpoints` returns `None`")?;
    }
    if needs_pending(law) {
        let has_pending = cx.fixture().connect().await?.pending().is_some();
        cx.needs(has_pending, NO_PENDING)?;
    }
    match law {
        Law::First => required::first::law(cx).await,
        Law::Rollback => required::rollback::law(cx).await,
        Law::Together => required::together::law(cx).await,
        Law::Once => required::once::law(cx).await,
        Law::Handover => required::handover::law(cx).await,
        Law::Usable => required::usable::law(cx).await,
        Law::SameTransaction => required::same_transaction::law(cx).await,
        Law::Groups => required::groups::law(cx).await,
        Law::Batches => required::batches::law(cx).await,
        Law::Purge => required::purge::law(cx).await,
        Law::Clock => required::clock::law(cx).await,
        Law::Isolation => required::isolation::law(cx).await,
        Law::Setup => required::setup::law(cx).await,
        Law::Upgrade => required::upgrade::law(cx).await,
        Law::BadInput => required::bad_input::law(cx).await,
        Law::Fingerprint => required::fingerprint::law(cx).await,
        Law::EarlyEnd => required::early_end::law(cx).await,
        Law::FailedStatement => required::failed_statement::law(cx).await,
        Law::Time => required::time::law(cx).await,
        Law::Network => required::network::law(cx).await,

        Law::Answers => answers::law(cx).await,

        Law::Park => pending::park::law(cx).await,
        Law::Take => pending::take::law(cx).await,
        Law::Settle => pending::settle::law(cx).await,
        Law::DeadLetters => pending::dead_letters::law(cx).await,
        Law::OrderingKeys => pending::ordering_keys::law(cx).await,
        Law::Enqueue => pending::enqueue::law(cx).await,
        Law::BusyKeys => pending::busy_keys::law(cx).await,
        Law::Leases => pending::leases::law(cx).await,
        Law::Retention => pending::retention::law(cx).await,
        Law::TakeBatch => pending::take_batch::law(cx).await,
        Law::PendingBatches => pending::pending_batches::law(cx).await,
        Law::Scan => pending::scan::law(cx).await,
        Law::Changes => pending::changes::law(cx).await,
        Law::LongPurge => pending::long_purge::law(cx).await,
        Law::RandomTakes => pending::random_takes::law(cx).await,
        Law::EnqueueBatch => pending::enqueue_batch::law(cx).await,
        Law::Replace => pending::replace::law(cx).await,
        Law::Timers => pending::timers::law(cx).await,
        Law::Limits => pending::limits::law(cx).await,
        Law::Races => pending::races::law(cx).await,
        Law::Model => pending::model::law(cx).await,
        Law::Tokens => pending::tokens::law(cx).await,
        Law::Durations => pending::durations::law(cx).await,
        Law::Sizes => pending::sizes::law(cx).await,
        Law::Backlogs => pending::backlogs::law(cx).await,
        Law::Updates => pending::updates::law(cx).await,
        Law::Notes => pending::notes::law(cx).await,
        Law::Lanes => pending::lanes::law(cx).await,
        Law::Outcomes => pending::outcomes::law(cx).await,

        Law::Repair => pending_extras::repair::law(cx).await,
        Law::Blocking => pending::blocking::law(cx).await,
        Law::TakeBytes => pending_extras::take_bytes::law(cx).await,
        Law::EnqueueRunning => pending_extras::enqueue_running::law(cx).await,
        Law::EnqueueLocks => pending_extras::enqueue_locks::law(cx).await,
        Law::Listen => pending_extras::listen::law(cx).await,
        Law::Restore => pending::restore::law(cx).await,
        Law::EnqueueFailed => pending_extras::enqueue_failed::law(cx).await,

        Law::Checkpoints => checkpoints::law(cx).await,

        Law::Statistics => upkeep_extras::statistics::law(cx).await,
        Law::RecordAges => upkeep_extras::record_ages::law(cx).await,
        Law::CountOld => upkeep_extras::count_old::law(cx).await,

        Law::KeyValue => key_value::law(cx).await,
    }
}
