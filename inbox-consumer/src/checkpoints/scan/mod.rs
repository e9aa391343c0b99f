//! Finds out which messages in a range of the broker's log have been processed. A deduplication record does not store
//! its message's position, so a scan reads the messages from the broker and looks up each id.
//!
//! - A [`GapScan`] finds lost messages, which must be reprocessed before newer messages.
//! - A [`Survey`] reprocesses nothing. It only marks processed messages as finished.

mod gap;
mod survey;

pub(super) use self::gap::{GapCheck, GapScan, GapScanState, LostMessages};
pub(super) use self::survey::Survey;
