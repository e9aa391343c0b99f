//! What is finished? A [`Ledger`] owns a checkpoint, and changes it only by named events. No I/O, and no clock.
//!
//! | file | events |
//! | --- | --- |
//! | [`origin`] | a first checkpoint; a former log returns |
//! | [`anchors`] | the log is recognized, in whole or in part, or is another one |
//! | [`other_ids`] | the source of ids has changed |
//! | [`subscription`] | a [`ObservationWindow`] begins; the floor moves on |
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
mod observation;
mod origin;
mod other_ids;
mod replay_status;
mod report;
mod row;
mod scans;
mod sharding;
mod subscription;
#[cfg(test)]
mod tests;
mod window;

pub(super) use self::anchors::{LogMatch, thin_anchors};
pub(super) use self::hidden_gap::{is_purge_protected, needs_log_end, records_needed_since};
pub(super) use self::observation::{PartitionKind, PartitionObservation};
pub(super) use self::origin::{AbsenceReason, ArchiveReason, is_archive_of};
pub(super) use self::other_ids::{IdChange, OtherIds, mixed_ids_until};
pub(super) use self::replay_status::{
    ReplayStatus, anchors_of, end_of, has_finished_anchor, in_doubt_until, is_finished,
};
pub(super) use self::report::{Reason, Report, Unchecked, Warning};
pub(super) use self::row::Ledger;
pub(super) use self::scans::{RecordStatus, SurveyFindings};
pub(super) use self::sharding::AgreedState;
pub(super) use self::subscription::WindowStart;
pub(super) use self::window::{LIVENESS_INTERVAL, MIN_BROKER_DOWNTIME, ObservationWindow};
