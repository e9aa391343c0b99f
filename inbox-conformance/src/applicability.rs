//! Decides which laws (conformance tests) apply to a store.

use crate::Law;
use crate::context::Context;

/// Returns the fixture's reason for skipping `law` or any law that it builds on, or `None` if `law` should run.
pub(crate) fn skip_reason(law: Law, cx: &Context) -> Option<String> {
    let mut bases = builds_on(law).iter();
    cx.fixture()
        .cannot(law)
        .or_else(|| bases.find_map(|&base| skip_reason(base, cx)))
}

pub(crate) fn can_test(law: Law, cx: &Context) -> bool {
    skip_reason(law, cx).is_none()
}

/// Returns whether the fixture promises the capability that `law` tests, so that lacking it is a failure instead of a
/// skip.
///
/// The laws listed here never count as promised. A fixture that promises "all laws except these" cannot have meant laws
/// that were added after it was written, or laws that need an optional fixture method.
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

/// The laws that test the required methods of `Pending`.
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

/// Returns the laws that `law` depends on. A fixture cannot opt out of laws that were added after it was written, so a
/// law is also skipped when the fixture opts out of one of these.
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
