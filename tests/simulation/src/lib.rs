//! The brokers, databases, programs and judges that random and scripted histories share. `../README.md` explains them.

#![allow(clippy::unwrap_used, clippy::missing_panics_doc, reason = "a panic fails the test")]
#![allow(missing_docs, missing_debug_implementations, reason = "only tests use this crate")]
#![allow(clippy::missing_errors_doc, clippy::return_self_not_must_use, reason = "the same")]
#![allow(clippy::enum_glob_use, reason = "tables name many actions")]

pub mod actions;
pub mod alarms;
pub mod broker;
pub mod by_hand;
pub mod database;
mod deployments;
pub mod excuses;
mod logs;
pub mod network;
pub mod operator;
pub mod process;
pub mod setting;
pub mod truth;
pub mod world;
