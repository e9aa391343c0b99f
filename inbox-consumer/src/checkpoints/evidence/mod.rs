//! Detects events that invalidate a checkpoint's assumptions: a replaced or truncated log, records that were restored
//! without the checkpoints, and purged records. See `README.md` in this directory.

mod log;
pub(super) mod notes;
mod seal;

pub(super) use self::log::{has_other_id, verify_anchors};
pub(super) use self::seal::{CommitTicket, Seal, required_seal_time};
