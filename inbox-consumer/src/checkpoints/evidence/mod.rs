//! Detects events that make a checkpoint unreliable (see `README.md` in this directory):
//!
//! - The broker's log was replaced or truncated, so its positions may now hold different messages.
//! - The records of processed messages were restored from a backup, but the checkpoints were not.
//! - Old records were purged, so a message without a record may still have been processed.

mod log;
pub(super) mod notes;
mod seal;

pub(super) use self::log::{has_other_id, verify_anchors};
pub(super) use self::seal::{CommitTicket, Seal, required_seal_time};
