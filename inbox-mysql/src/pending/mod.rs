//! Stores pending messages (retries, dead letters and leases) in a separate table.

mod bounds;
mod enqueue;
mod insert;
mod key_conflicts;
mod lanes;
mod lease;
mod operators;
mod ordering;
mod park;
mod replace;
mod row;
pub(crate) mod savepoint;
mod search;
pub(crate) mod sql;
mod sweep;
mod take;
mod unconfirmed;

use std::sync::{Arc, OnceLock};

use self::bounds::BoundsTracker;
use self::enqueue::QualifiedSql;
use self::sql::Statements;
use self::sweep::Sweeps;
use self::unconfirmed::Unconfirmed;
use crate::claim::Claims;
use crate::transaction::Sessions;

/// The part of the store that manages pending messages.
pub(crate) struct PendingMessages {
    sessions: Arc<Sessions>,
    claims: Arc<Claims>,
    pub(crate) sql: Statements,
    qualified: OnceLock<QualifiedSql>,
    sweeps: Sweeps,
    bounds_tracker: BoundsTracker,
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
            bounds_tracker: BoundsTracker::default(),
            unconfirmed: Unconfirmed::default(),
        }
    }
}
