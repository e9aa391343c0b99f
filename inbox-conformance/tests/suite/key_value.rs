//! The laws on the engine for the small trait, with correct and broken databases.

use inbox_conformance::{Law, Options, Outcome, run_law};

use crate::database::{Kind, fixture};

mod embedded {
    inbox_conformance::laws!(super::fixture(super::Kind::Embedded));
}

mod embedded_one_writer {
    inbox_conformance::laws!(super::fixture(super::Kind::EmbeddedOneWriter));
}

mod locking {
    inbox_conformance::laws!(super::fixture(super::Kind::Locking));
}

mod one_writer {
    inbox_conformance::laws!(super::fixture(super::Kind::OneWriter));
}

mod server {
    inbox_conformance::laws!(super::fixture(super::Kind::Server));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn broken_database_fails_a_law_that_says_why() {
    for (kind, law, cause) in [
        (Kind::ReadCommitted, Law::KeyValue, "the isolation is too weak"),
        (Kind::SnapshotIsolation, Law::KeyValue, "with snapshot isolation"),
        (Kind::MissesAbsentKeys, Law::KeyValue, "does not lock this key"),
        (Kind::SwallowsConflicts, Law::KeyValue, "swallows a conflict"),
        (Kind::CallsConflictsOutages, Law::KeyValue, "another kind of error"),
        (Kind::OrdersWithSign, Law::KeyValue, "the order of keys"),
        (Kind::ReadCommitted, Law::Races, "in two steps"),
        (Kind::ReadCommitted, Law::Timers, "does not take turns"),
        (Kind::CallsConflictsOutages, Law::Races, "reported as Unavailable"),
    ] {
        let outcome = run_law(law, &Options::new(), async || fixture(kind)).await;
        let says_why = matches!(&outcome, Outcome::Failed(failure) if failure.likely_cause.contains(cause));
        assert!(says_why, "{kind:?} in {law}: {outcome:?}");
    }
}
