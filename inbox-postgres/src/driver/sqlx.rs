//! Driver for sqlx.

#![allow(
    clippy::duplicate_mod,
    reason = "each version compiles the shared file with its own types"
)]

#[cfg(feature = "sqlx-0_8")]
mod v0_8;
#[cfg(feature = "sqlx")]
mod v0_9;

#[cfg(feature = "sea-orm")]
pub(super) use v0_9::any_version::{cause, is_stale, read};
