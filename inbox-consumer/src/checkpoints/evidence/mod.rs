//! Are the log, the database and the records still the same?

mod log;
pub(super) mod notes;
mod seal;

pub(super) use self::log::{has_other_id, verify_anchors};
pub(super) use self::seal::{CommitTicket, Seal, required_seal_time};
