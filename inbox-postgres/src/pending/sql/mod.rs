//! The statements on the inbox's tables. Each store builds them once, with the names of its tables.

#[path = "../../upkeep/sql/access.rs"]
mod access;
mod bounds;
mod bring_forward;
#[path = "../../checkpoints/sql.rs"]
mod checkpoints;
#[path = "../../claim/sql.rs"]
mod claim;
mod enqueue;
mod fragments;
#[path = "../../upkeep/sql/functions.rs"]
mod functions;
#[path = "../../transaction/inline.rs"]
mod inline;
#[path = "placeholder.rs"]
mod named;
#[path = "../../schema/mod.rs"]
mod names;
mod operators;
#[path = "messages.rs"]
mod pending;
#[path = "../../upkeep/sql/positions.rs"]
mod positions;
#[path = "../../upkeep/sql/purge.rs"]
mod purge;
mod replace;
#[path = "../../upkeep/sql/setup.rs"]
mod schema;
mod settle;
pub(crate) mod signatures;
mod take;
#[cfg(test)]
#[path = "../../store/tests.rs"]
mod tests;
#[path = "../../upkeep/sql/look_ups.rs"]
mod upkeep;

pub(crate) use bounds::{MOST_STRAGGLERS, PREPARED, RECENT_TRANSACTIONS, server_row, writers_row};
pub(crate) use claim::{Inserts, fingerprint};
pub(crate) use enqueue::{Enqueues, REFUSAL_CODE};
pub(crate) use functions::install_functions;
pub(crate) use inline::with_arguments;
pub(crate) use names::Names;
pub(crate) use pending::PARKED_TEXTS;
pub(crate) use schema::{SETUP_LOCK, Step};

/// Settings for transactions that change pending messages. A backlog grows faster than the table's statistics follow,
/// and reading indexes in their order is right at every size.
pub(crate) const PLAN_WITH_INDEXES: &str = "\
SET LOCAL enable_seqscan = off; SET LOCAL enable_bitmapscan = off; SET LOCAL jit = off; \
SET LOCAL plan_cache_mode = force_generic_plan";

/// All statements of one store.
pub(crate) struct Statements {
    pub(crate) names: Names,
    pub(crate) access: access::AccessSql,
    pub(crate) bounds: bounds::BoundsSql,
    pub(crate) bring_forward: String,
    pub(crate) checkpoints: checkpoints::CheckpointsSql,
    pub(crate) claim: claim::ClaimSql,
    pub(crate) enqueue: enqueue::EnqueueSql,
    pub(crate) pending: pending::PendingSql,
    pub(crate) operators: operators::OperatorsSql,
    pub(crate) positions: positions::PositionsSql,
    pub(crate) purge: purge::PurgeSql,
    pub(crate) replace: replace::ReplaceSql,
    pub(crate) settle: settle::SettleSql,
    pub(crate) take: take::TakeSql,
    pub(crate) schema: schema::SchemaSql,
    pub(crate) upkeep: upkeep::UpkeepSql,
}

impl Statements {
    pub(crate) fn new(names: Names, partitions: u16) -> Self {
        Self {
            access: access::AccessSql::new(&names),
            bounds: bounds::BoundsSql::new(&names),
            bring_forward: bring_forward::bring_forward(&names),
            checkpoints: checkpoints::CheckpointsSql::new(&names),
            claim: claim::ClaimSql::new(&names),
            enqueue: enqueue::EnqueueSql::new(&names),
            pending: pending::PendingSql::new(&names),
            operators: operators::OperatorsSql::new(&names),
            positions: positions::PositionsSql::new(&names),
            purge: purge::PurgeSql::new(&names),
            replace: replace::ReplaceSql::new(&names),
            settle: settle::SettleSql::new(&names),
            take: take::TakeSql::new(&names),
            schema: schema::SchemaSql::new(&names, partitions),
            upkeep: upkeep::UpkeepSql::new(&names),
            names,
        }
    }
}
