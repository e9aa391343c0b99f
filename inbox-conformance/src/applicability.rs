//! Decides which laws (conformance tests) apply to a store.

use inbox_key_value::KeyValue;

use crate::context::{Check, Context};
use crate::{Capability, Law};

/// The reason for skipping the tests of pending messages, which are more than half of the suite.
pub(crate) const NO_PENDING: &str = "`Transactions::pending` returns `None`";

/// Returns whether every store must pass `law`, which is the case unless it tests an optional capability.
pub(crate) fn is_required(law: Law) -> bool {
    !Capability::ALL
        .iter()
        .any(|capability| capability.laws().contains(&law))
}

/// Returns whether the store is built on a `KeyValue` database that declares itself embedded, and so has no server.
pub(crate) async fn is_embedded(cx: &Context) -> Check<bool> {
    let store = cx.fixture().key_value().await.transpose()?;
    Ok(store.is_some_and(|store| store.database().is_embedded()))
}

/// Returns why the conformance test `law` is skipped, or `None` if it should run. A test is skipped if the store's
/// author has opted out of it (with `Fixture::cannot`), or out of a test that it depends on.
pub(crate) fn skip_reason(law: Law, cx: &Context) -> Option<String> {
    let mut bases = builds_on(law).iter();
    cx.fixture()
        .cannot(law)
        .or_else(|| bases.find_map(|&base| skip_reason(base, cx)))
}

pub(crate) fn can_test(law: Law, cx: &Context) -> bool {
    skip_reason(law, cx).is_none()
}

/// Returns whether the store's author has declared (with `Fixture::promises`) that the store has the optional feature
/// that `law` tests. If so, a missing feature fails the test instead of skipping it.
///
/// We ignore the declaration for the tests listed here. An author may have written `promises` as "all tests except X".
/// That cannot have meant tests that we added later, or tests that need an optional `Fixture` method.
pub(crate) fn is_promised(law: Law, cx: &Context) -> bool {
    !matches!(
        law,
        Law::Tokens
            | Law::Durations
            | Law::Sizes
            | Law::Backlogs
            | Law::KeyValue
            | Law::Upgrade
            | Law::EarlyEnd
            | Law::Network
            | Law::BadInput
            | Law::FailedStatement
    ) && cx.fixture().promises(law)
}

/// The conformance tests of the required methods of `Pending`.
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

/// Returns the conformance tests that `law` depends on. If a store opts out of any of them, `law` is skipped too.
/// Otherwise, each test that we add would fail for existing stores that have already opted out of the underlying
/// feature.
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
        | Law::Updates
        | Law::Lanes
        | Law::TakeBytes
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
        Law::Timers | Law::Notes | Law::Outcomes => &[Law::Replace],
        Law::CountOld => &[Law::Purge],
        _ => &[],
    }
}
