//! Stores pending messages (retries, dead letters and leases) in a separate table.

mod bounds;
mod bring_forward;
mod enqueue;
mod insert;
mod lease;
mod operators;
mod ordering;
mod park;
mod replace;
mod rivals;
mod row;
pub(crate) mod savepoint;
mod search;
pub(crate) mod sql;
mod sweep;
mod take;
mod unconfirmed;

use std::sync::{Arc, OnceLock};

use self::bounds::Searches;
use self::enqueue::Qualified;
use self::sql::Statements;
use self::sweep::Sweeps;
use self::unconfirmed::Unconfirmed;
use crate::claim::Claims;
use crate::transaction::Sessions;

/// The part of the store that keeps pending messages.
pub(crate) struct PendingMessages {
    sessions: Arc<Sessions>,
    claims: Arc<Claims>,
    pub(crate) sql: Statements,
    qualified: OnceLock<Qualified>,
    sweeps: Sweeps,
    searches: Searches,
    unconfirmed: Unconfirmed,
}

impl PendingMessages {
    pub(crate) fn new(sessions: &Arc<Sessions>, claims: &Arc<Claims>) -> Self {
        Self {
            sessions: Arc::clone(sessions),
            claims: Arc::clone(claims),
            sql: Statements::new(&sessions.schema.pending),
            qualified: OnceLock::new(),
            sweeps: Sweeps::default(),
            searches: Searches::default(),
            unconfirmed: Unconfirmed::default(),
        }
    }
}
