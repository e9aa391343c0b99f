//! One module per command, or per group of small commands.

pub(crate) mod checkpoints;
#[cfg(unix)]
pub(crate) mod exec;
pub(crate) mod forget;
pub(crate) mod holds;
mod overdue;
pub(crate) mod pause;
pub(crate) mod pending;
pub(crate) mod setup;
pub(crate) mod show;
pub(crate) mod stats;
pub(crate) mod timers;
pub(crate) mod ui;
pub(crate) mod upkeep;
