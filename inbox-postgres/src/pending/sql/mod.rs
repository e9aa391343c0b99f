//! The statements on the pending table. Each store builds them once, using its own table names.

pub(crate) mod bounds;
mod bring_forward;
pub(crate) mod enqueue;
pub(crate) mod fragments;
pub(crate) mod messages;
mod operators;
mod placeholder;
mod replace;
mod settle;
pub(crate) mod signatures;
mod take;

use crate::claim::find_records;
use crate::schema::Names;

pub(crate) struct Statements {
    pub(crate) names: Names,
    /// Looks up deduplication records by id, in the records table that `names` specifies.
    pub(crate) find_records: String,
    pub(crate) bounds: bounds::BoundsSql,
    pub(crate) bring_forward: String,
    pub(crate) enqueue: enqueue::EnqueueSql,
    pub(crate) messages: messages::MessagesSql,
    pub(crate) operators: operators::OperatorsSql,
    pub(crate) replace: replace::ReplaceSql,
    pub(crate) settle: settle::SettleSql,
    pub(crate) take: take::TakeSql,
}

impl Statements {
    pub(crate) fn new(names: Names) -> Self {
        Self {
            bounds: bounds::BoundsSql::new(&names),
            bring_forward: bring_forward::bring_forward(&names),
            enqueue: enqueue::EnqueueSql::new(&names),
            messages: messages::MessagesSql::new(&names),
            operators: operators::OperatorsSql::new(&names),
            replace: replace::ReplaceSql::new(&names),
            settle: settle::SettleSql::new(&names),
            take: take::TakeSql::new(&names),
            find_records: find_records(&names.table, "$2"),
            names,
        }
    }
}
