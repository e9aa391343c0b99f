//! Which messages of a range have records? Records do not know their positions, so a scan reads the log.
//!
//! A [`GapScan`] may have lost messages, which have to run again before newer ones. A [`Survey`] only finds out what a checkpoint
//! may cover, and runs beside all other work.

mod gap;
mod survey;

pub(super) use self::gap::{GapCheck, GapScan, GapScanState, LostMessages};
pub(super) use self::survey::Survey;
