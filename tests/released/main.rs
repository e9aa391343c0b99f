//! Compares today's programs with those of a released commit, and runs both side by side.
//!
//! `scripts/check-release old-programs` builds the programs and runs these tests for the newest released commit.
//! The step `oldest-programs` has the others.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

mod blockers;
mod coverage;
mod deployment;
mod failure_handlers;
mod interface;
mod rollback;
mod schedules_and_limits;
mod shop;
mod side_by_side;
mod timers;
