//! The pending table, which stores unfinished messages: enqueued messages, retries, dead letters and leases.

mod backlog;
mod bounds;
mod cancellation;
mod count;
mod enqueue;
mod find;
mod groups;
mod lanes;
mod lease;
mod locate;
mod operators;
mod outcome;
mod park;
mod replace;
mod row;
mod settle;
pub(crate) mod sql;
mod take;
mod update;
mod wakeup;

use std::sync::{Arc, OnceLock};

use inbox_core::uuid::Uuid;
use inbox_core::{ConsumerGroup, Key, Lease, Result};

pub(crate) use self::bounds::Cooldown;
pub(crate) use self::cancellation::{CancelGuard, Cursor};
use self::groups::Groups;
pub(crate) use self::park::MAX_PAYLOAD_BYTES;
use self::sql::{Statement, Statements};
use self::wakeup::Wakeups;
use crate::claim::Records;
use crate::connection::{Spares, TableSize};
use crate::driver::{Pool, Query};
use crate::schema::Names;
use crate::transaction::Database;

/// The pending table's statements and caches, shared by all clones of a store.
pub(crate) struct PendingTableState {
    pub(crate) sql: Statements,
    /// The statements with schema-qualified table names, built once the names have been resolved.
    qualified: OnceLock<Statements>,
    /// `None` if notifications are disabled.
    wakeups: Option<Arc<Wakeups>>,
    groups: Groups,
    size: TableSize,
}

impl PendingTableState {
    pub(crate) fn new(names: &Names, spares: &Arc<Spares>, has_wakeups: bool) -> Self {
        Self {
            sql: Statements::new(names.clone()),
            qualified: OnceLock::new(),
            wakeups: has_wakeups.then(|| Wakeups::of(spares)),
            groups: Groups::default(),
            size: TableSize::default(),
        }
    }

    fn group_query<'a>(&self, statement: &Statement, group: &'a ConsumerGroup, prepared: bool) -> Query<'a> {
        let query = Query::new(self.size.tag(&statement.sql), prepared);
        query.with_names(&statement.arguments).set("group", group.as_str())
    }
}

impl Query<'_> {
    fn set_leases(self, leases: &[Lease]) -> Self {
        let ids: Vec<Uuid> = leases.iter().map(|lease| lease.id.as_uuid()).collect();
        let tokens: Vec<String> = leases.iter().map(|lease| lease.token.to_string()).collect();
        self.set("ids", ids).set("tokens", tokens)
    }
}

/// Operations on the pending table.
pub(crate) struct PendingTable<'s, P> {
    pub(crate) db: &'s Database<P>,
    pub(crate) records: &'s Records,
    pub(crate) state: &'s PendingTableState,
    /// The statements to use: either `state.sql` or their [schema-qualified](locate) variant.
    pub(crate) sql: &'s Statements,
}

impl<P: Pool> PendingTable<'_, P> {
    /// Creates a query on the pending table, and binds `:group`.
    fn group_query<'a>(&self, statement: &Statement, group: &'a ConsumerGroup) -> Query<'a> {
        self.state.group_query(statement, group, self.db.prepared)
    }

    fn message_query<'a>(&self, statement: &Statement, key: &'a Key) -> Query<'a> {
        self.group_query(statement, key.group()).set("id", key.id().as_uuid())
    }

    fn leases_query<'a>(&self, statement: &Statement, group: &'a ConsumerGroup, leases: &[Lease]) -> Query<'a> {
        self.group_query(statement, group).set_leases(leases)
    }

    /// Runs an update with a `RETURNING` clause in its own transaction, and returns whether it changed a row.
    async fn change(&self, query: Query<'_>) -> Result<bool> {
        Ok(!self.db.run_with(&self.db.setups.with_indexes, query).await?.is_empty())
    }
}
