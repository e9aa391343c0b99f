//! The store's SQL. [`Statements`] builds it once for the name of a table.

mod checkpoints;
mod claim;
pub(crate) mod names;
mod operators;
mod pending;
pub(crate) mod schema;
pub(crate) mod upkeep;

use std::fmt;
use std::time::Duration;

use names::Names;
pub(crate) use pending::{NEVER, Take};

/// The unit of times in the database.
pub(crate) const MILLISECOND: Duration = Duration::from_millis(1);

/// The statements of one inbox.
pub(crate) struct Statements {
    pub(crate) names: Names,
    pub(crate) checkpoints: checkpoints::Checkpoints,
    pub(crate) claims: claim::Claims,
    pub(crate) pending: pending::Pending,
    pub(crate) operators: operators::Operators,
    pub(crate) take: Take,
    pub(crate) upkeep: upkeep::Upkeep,
    /// Separate from `purge_all`, because SQLite uses the index only if the condition always compares the group.
    pub(crate) purge_group: upkeep::Purge,
    pub(crate) purge_all: upkeep::Purge,
}

impl Statements {
    pub(crate) fn new(table: &str) -> Self {
        let names = Names::new(table);
        Self {
            checkpoints: checkpoints::Checkpoints::new(&names),
            claims: claim::Claims::new(&names),
            pending: pending::Pending::new(&names),
            operators: operators::Operators::new(&names),
            take: Take::new(&names),
            upkeep: upkeep::Upkeep::new(&names),
            purge_group: upkeep::Purge::of_group(&names),
            purge_all: upkeep::Purge::of_all(&names),
            names,
        }
    }
}

impl fmt::Debug for Statements {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Statements")
            .field("table", &self.names.plain)
            .finish_non_exhaustive()
    }
}
