//! The statements on the pending table. Each store builds them once, using its own table names.

pub(crate) mod bounds;
pub(crate) mod enqueue;
pub(crate) mod fragments;
mod lanes;
pub(crate) mod messages;
mod operators;
mod outcome;
mod placeholder;
mod replace;
mod settle;
pub(crate) mod signatures;
mod take;
mod update;

pub(super) use self::take::LaneScans;
use crate::claim::find_records;
use crate::schema::Names;

pub(crate) struct Statements {
    pub(crate) names: Names,
    /// Looks up deduplication records by id, in the records table that `names` specifies.
    pub(crate) find_records: String,
    pub(crate) bounds: bounds::BoundsSql,
    pub(crate) enqueue: enqueue::EnqueueSql,
    pub(crate) lanes: lanes::LanesSql,
    pub(crate) messages: messages::MessagesSql,
    pub(crate) operators: operators::OperatorsSql,
    pub(crate) outcome: outcome::OutcomeSql,
    pub(crate) replace: replace::ReplaceSql,
    pub(crate) settle: settle::SettleSql,
    pub(crate) take: take::TakeSql,
    pub(crate) update: update::UpdateSql,
}

impl Statements {
    pub(crate) fn new(names: Names) -> Self {
        Self {
            bounds: bounds::BoundsSql::new(&names),
            enqueue: enqueue::EnqueueSql::new(&names),
            lanes: lanes::LanesSql::new(&names.pending),
            messages: messages::MessagesSql::new(&names),
            operators: operators::OperatorsSql::new(&names),
            outcome: outcome::OutcomeSql::new(&names.table),
            replace: replace::ReplaceSql::new(&names),
            settle: settle::SettleSql::new(&names),
            take: take::TakeSql::new(&names),
            update: update::UpdateSql::new(&names.pending),
            find_records: find_records(&names.table, "$2"),
            names,
        }
    }
}
