//! The SQL for the store's tables.
//!
//! Prepared statements are fields, and are built once per store. Statements that share a round trip cannot be prepared,
//! so methods build them with their values. These are numbers and hexadecimal literals, never users' text.
//!
//! A statement that can wait for locks selects its rows by their primary key, see [`for_ids`].

#[path = "../pending/sql/bring_forward.rs"]
mod bring_forward;
#[path = "../checkpoints/sql.rs"]
mod checkpoints;
#[path = "../schema/fragments.rs"]
mod fragments;
#[path = "../upkeep/sql.rs"]
mod old;
#[path = "../pending/sql/operators.rs"]
mod operators;
#[path = "../pending/sql/mod.rs"]
mod pending;
mod qualified;
#[path = "../pending/sql/queue.rs"]
mod queue;
#[path = "../claim/sql.rs"]
mod records;
mod schema;
#[path = "../transaction/sql.rs"]
mod witnesses;

use inbox_core::uuid::Uuid;

pub(crate) use fragments::{MySqlQuery, bind_key, grouped, keyed, literal, query};
pub(crate) use pending::{ParkedRow, Pending};
pub(crate) use qualified::Qualified;
pub(crate) use queue::{Cursor, IfLocked};
pub(crate) use records::{Clock, ReadLock, Records};
pub(crate) use schema::VERSION_COMMENT;
pub(crate) use witnesses::{HAS_COMMITTED_NOTHING, List, witness_id, witness_variables};

/// The maximum number of values after `IN`. Servers stop using the index for very long lists.
pub(crate) const LIST_SIZE: usize = 100;

/// Builds statements that lock or change rows. Lists are much faster, but in a small table the server may read all rows
/// for them, and wait for a handler. So a few ids get a statement each.
pub(crate) fn for_ids(ids: &[Uuid], build: impl Fn(&[Uuid]) -> String) -> Vec<String> {
    let size = if ids.len() < LIST_SIZE { 1 } else { LIST_SIZE };
    ids.chunks(size).map(build).collect()
}

/// The statements of one store.
pub(crate) struct Statements {
    pub(crate) schema: schema::Schema,
    pub(crate) records: records::Records,
    pub(crate) pending: Pending,
    pub(crate) operators: operators::Operators,
    pub(crate) queue: queue::Queue,
    pub(crate) bring_forward: bring_forward::BringForward,
    pub(crate) old: old::Old,
    pub(crate) checkpoints: checkpoints::Checkpoints,
}

impl Statements {
    /// Builds the statements for the table of records with this name.
    pub(crate) fn new(table: &str) -> Self {
        let schema = schema::Schema::new(table);
        Self {
            records: records::Records::new(&schema.table, &schema.pending),
            pending: Pending::new(&schema.pending),
            operators: operators::Operators::new(&schema.pending),
            queue: queue::Queue::new(&schema.pending),
            bring_forward: bring_forward::BringForward::new(&schema.pending),
            old: old::Old::new(&schema),
            checkpoints: checkpoints::Checkpoints::new(&schema),
            schema,
        }
    }
}
