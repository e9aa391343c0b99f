//! What is finished? A [`Ledger`] owns a checkpoint, and changes it only by named events. No I/O, and no clock.
//!
//! | file | events |
//! | --- | --- |
//! | [`origin`] | a first checkpoint; a former log returns |
//! | [`anchors`] | the log is recognized, in whole or in part, or is another one |
//! | [`other_ids`] | the source of ids has changed |
//! | [`subscription`] | a [`Track`] begins; the floor moves on |
//! | [`scans`] | a gap or older positions were compared with the records |
//! | [`sharding`] | other shards agree, or have left messages out |
//! | [`row`] | the rest. After each event, it checks the [invariants](inbox_core::Checkpoint::broken_invariant) |
//!
//! [`Checkpoint`](inbox_core::Checkpoint) has a drawing of the positions.
//!
//! A checkpoint has two kinds of knowledge. Below `next`, the database has lost nothing that was not repaired or reported.
//! At the `finished` positions, each message has had a record in it. The first follows from watching the database, and the
//! second only from this database's own acks or from its records. In between, positions are `unsurveyed`.

mod anchors;
mod hidden_gap;
mod look;
mod origin;
mod other_ids;
mod past;
mod report;
mod row;
mod scans;
mod sharding;
mod subscription;
#[cfg(test)]
mod tests;
mod track;

pub(super) use self::anchors::{Recognition, thin};
pub(super) use self::hidden_gap::{is_spared, needs_log_end, records_needed_since};
pub(super) use self::look::{Kind, Look};
pub(super) use self::origin::{Absence, Former, is_former_of};
pub(super) use self::other_ids::{IdChange, OtherIds, mixed_ids_until};
pub(super) use self::past::{Past, anchors_of, doubtful_until, end_of, has_finished_anchor, is_finished};
pub(super) use self::report::{Change, Reason, Report, Unchecked};
pub(super) use self::row::Ledger;
pub(super) use self::scans::{Fate, Findings};
pub(super) use self::sharding::Terms;
pub(super) use self::subscription::Start;
pub(super) use self::track::{LIVE, PAUSE, Track};
