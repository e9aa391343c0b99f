//! Stores pending messages (retries, dead letters and leases) in a separate table.

mod last_rowid;
mod leases;
mod operators;
mod park;
pub(crate) mod row;
pub(crate) mod sql;
mod take;

use inbox_core::ConsumerGroup;
use rusqlite::Connection;

use crate::claim::Claims;

/// Access to one group's pending messages through a connection. Methods that write require an open transaction.
#[derive(Clone, Copy)]
pub(crate) struct Messages<'a> {
    pub(crate) connection: &'a Connection,
    pub(crate) group: &'a ConsumerGroup,
    pub(crate) sql: &'a sql::Pending,
    pub(crate) claims: &'a Claims,
}
