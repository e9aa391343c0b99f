//! Finds out which messages in a range of the log have records. A record does not store its message's position, so a
//! scan reads the log and looks up each id.
//!
//! A [`GapScan`] looks for messages that a restore has lost, which must be reprocessed before newer ones. A [`Survey`]
//! runs in the background and reruns nothing. It only finds more positions that the checkpoint can mark as finished.

mod gap;
mod survey;

pub(super) use self::gap::{GapCheck, GapScan, GapScanState, LostMessages};
pub(super) use self::survey::Survey;
