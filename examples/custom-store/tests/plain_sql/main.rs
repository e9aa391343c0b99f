//! Runs the conformance suite on the minimal SQL store.

#![cfg(feature = "postgres")]
#![allow(clippy::unwrap_used, reason = "tests may panic")]

mod buggy_store;
mod fixture;
mod planted_bugs;

mod laws {
    inbox_conformance::laws!(crate::fixture::Schema::new().await);
}
