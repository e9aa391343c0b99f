//! Compares today's programs with those of the last release, and upgrades from one to the other.
//!
//! `scripts/check-release old-programs` builds the programs and runs these tests.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

mod coverage;
mod deployment;
mod interface;
mod schedules_and_limits;
mod shop;
mod side_by_side;
mod timers;
