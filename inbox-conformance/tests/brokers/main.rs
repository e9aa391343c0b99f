//! Runs the suite for brokers on `MemoryBroker`, and on brokers that are broken on purpose.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod broken;
mod broken_log;
mod memory;

use inbox_conformance::broker::{Law, Outcome, run_law};

use crate::broken::{Flaw, Queue};

/// Each flaw, the law that must find it, and a part of what that law reports.
const FLAWS: &[(Flaw, Law, &str)] = &[
    (Flaw::PayloadAsText, Law::Delivery, "a different payload"),
    (Flaw::AlwaysSuspect, Law::Delivery, "marked as a crash suspect"),
    (Flaw::IgnoresLimit, Law::Limit, "a limit of 2"),
    (Flaw::WaitsForMessages, Law::Limit, "did not finish"),
    (Flaw::AcksOnFetch, Law::Unacknowledged, "a did not arrive"),
    (Flaw::AcksOnClose, Law::Unacknowledged, "a did not arrive"),
    (Flaw::ForgetsAcks, Law::Acknowledged, "a was redelivered"),
    (Flaw::AcksEarlierOnes, Law::AnyOrder, "b did not arrive"),
    (Flaw::IgnoresDelay, Law::Nack, "redelivered after only"),
    (Flaw::SleepsInNack, Law::Nack, "did not finish"),
    (Flaw::LimitsDeliveries, Law::Unlimited, "a did not arrive"),
    (
        Flaw::IgnoresExtend,
        Law::Extend,
        "while its deadline was being extended",
    ),
    (Flaw::FatalDisconnect, Law::Reconnect, "`ErrorKind::Broker`"),
    (Flaw::NeverReconnects, Law::Reconnect, "the connection is lost"),
    (Flaw::TrustsStaleTags, Law::StaleReceipts, "d did not arrive"),
    (Flaw::HeadersAsText, Law::BinaryHeaders, "instead of"),
    (Flaw::PanicsOnBinaryHeaders, Law::BinaryHeaders, "panicked"),
    (Flaw::InventsIds, Law::MissingId, "not marked as invalid"),
    (Flaw::TagAsMissingId, Law::MissingId, "the same id"),
    (Flaw::CountsNothing, Law::Crashes, "not marked as a suspect"),
    (Flaw::CountsOnlyTheFirst, Law::Crashes, "not marked as a suspect"),
    (Flaw::OnlyPromisesOrder, Law::Order, "message c overtook message a"),
    (Flaw::PublishesHashedId, Law::Publish, "a did not arrive"),
    (Flaw::KeepsCopiedId, Law::Publish, "c did not arrive"),
    (Flaw::ConfirmsEverything, Law::Rejection, "[Ok(()), Ok(()), Ok(())]"),
    (Flaw::RejectsWholeBatch, Law::Rejection, "[Err("),
    (Flaw::RejectionAsOutage, Law::Rejection, "still reports an outage"),
    (Flaw::NoPositions, Law::LogPositions, "without a position"),
    (Flaw::TagAsPosition, Law::LogPositions, "position of message a changed"),
    (Flaw::ReadsOtherOrigin, Law::LogRead, "differs from the delivery"),
    (Flaw::AcksOnRead, Law::LogRead, "empty did not arrive"),
    (Flaw::EndIgnoresLimit, Law::LogRanges, "[1, 2] instead of [1, 2, 3]"),
    (Flaw::ReadWaits, Law::LogRanges, "did not finish"),
    (Flaw::FloorAfterHighestAck, Law::LogFloor, "past the unacked message b"),
    (Flaw::FloorAtLastAck, Law::LogFloor, "did not advance"),
    (Flaw::EndAtLastMessage, Law::LogFloor, "but the end is"),
    (Flaw::NeverOver, Law::LogClose, "not marked as over"),
    (Flaw::TagAsNumber, Law::LogNumbers, "have the numbers"),
    (Flaw::OwnsAllAcks, Law::LogDatabases, "is attributed to this database"),
];

#[tokio::test(start_paused = true)]
async fn each_flaw_breaks_its_law() {
    for &(flaw, law, expected) in FLAWS {
        let Outcome::Failed(failure) = run_law(law, Queue::new(flaw)).await else {
            panic!("{law} did not find {flaw:?}");
        };
        assert!(failure.got.contains(expected), "{flaw:?}: {failure}");
        assert!(
            !failure.steps.is_empty() && !failure.likely_cause.is_empty(),
            "{failure}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn without_a_flaw_the_same_broker_obeys_all_laws() {
    for &law in Law::ALL {
        assert_eq!(run_law(law, Queue::new(Flaw::None)).await, Outcome::Passed, "{law}");
    }
}

#[test]
fn each_law_has_a_flaw() {
    for law in Law::ALL {
        assert!(FLAWS.iter().any(|(_, finder, _)| finder == law), "{law}");
    }
}
