//! Finds out which messages in a range of the broker's log have been processed. A deduplication record does not store
//! its message's position, so a scan reads the messages from the broker and looks up each id.
//!
//! - A [`GapScan`] looks for acked messages whose commits a restore or failover has lost. They must be reprocessed
//!   before newer messages.
//! - A [`Survey`] runs in the background and reprocesses nothing. It only adds older processed messages to the
//!   checkpoint.

mod gap;
mod survey;

pub(super) use self::gap::{GapCheck, GapScan, GapScanState, LostMessages};
pub(super) use self::survey::Survey;
