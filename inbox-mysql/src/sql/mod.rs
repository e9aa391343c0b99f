//! The SQL for the store's tables.
//!
//! Prepared statements are fields, and are built once per store. Statements that share a round trip cannot be prepared,
//! so methods build them with their values. These are numbers and hexadecimal literals, never users' text.
//!
//! A statement that locks rows selects one row by its primary key. For a list of ids, the server may read the whole
//! table, and wait for rows that other transactions have locked.

mod checkpoints;
mod fragments;
mod old;
mod operators;
mod pending;
mod qualified;
mod queue;
mod records;
mod schema;
mod witnesses;

pub(crate) use fragments::{MySqlQuery, bind_key, grouped, keyed, query};
pub(crate) use qualified::Qualified;
pub(crate) use queue::Cursor;
pub(crate) use records::{Clock, ReadLock, Records};
pub(crate) use schema::VERSION_COMMENT;
pub(crate) use witnesses::{HAS_COMMITTED_NOTHING, List, witness_id, witness_variables};

/// The maximum number of values after `IN`. Servers stop using the index for very long lists.
pub(crate) const LIST_SIZE: usize = 100;

/// The statements of one store.
pub(crate) struct Statements {
    pub(crate) schema: schema::Schema,
    pub(crate) records: records::Records,
    pub(crate) pending: pending::Pending,
    pub(crate) operators: operators::Operators,
    pub(crate) queue: queue::Queue,
    pub(crate) old: old::Old,
    pub(crate) checkpoints: checkpoints::Checkpoints,
}

impl Statements {
    /// Builds the statements for the table of records with this name.
    pub(crate) fn new(table: &str) -> Self {
        let schema = schema::Schema::new(table);
        Self {
            records: records::Records::new(&schema.table, &schema.pending),
            pending: pending::Pending::new(&schema.pending),
            operators: operators::Operators::new(&schema.pending),
            queue: queue::Queue::new(&schema.pending),
            old: old::Old::new(&schema),
            checkpoints: checkpoints::Checkpoints::new(&schema),
            schema,
        }
    }
}
