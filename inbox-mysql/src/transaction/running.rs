//! Tells an enqueue whether a handler is processing a pending message, without reading a table.
//!
//! The handler's transaction has locked the message's record, so claiming the id would block until the handler ends. A
//! table cannot tell the enqueue: a plain read would fix its [snapshot](super::lookup), and a locking read of a missing
//! row takes a gap lock. So the handler's transaction also holds a named lock (`GET_LOCK`) for each of its pending
//! messages. The lock is only a hint. If it is missing, the enqueue waits, but its result is still correct.

use inbox_core::uuid::Uuid;
use inbox_core::{ConsumerGroup, Lease, Result};

use super::session::Session;
use crate::connection::server::Features;
use crate::schema::Schema;

/// Returns the name of a message's lock. Names are server-wide, so `schema` must be qualified with its database.
fn lock_name(schema: &Schema, group: &ConsumerGroup, id: Uuid) -> Uuid {
    Uuid::new_v5(&id, format!("{}\0{}", schema.table, group.as_str()).as_bytes())
}

/// Returns a SQL condition that is true if a handler may be processing one of these messages.
pub(crate) fn may_be_running(features: Features, schema: &Schema, group: &ConsumerGroup, ids: &[Uuid]) -> String {
    if !features.has_named_locks {
        return "TRUE".into();
    }
    let holder = |id: &Uuid| format!("IS_USED_LOCK('{}')", lock_name(schema, group, *id));
    let holders: Vec<String> = ids.iter().map(holder).collect();
    format!("COALESCE({}, NULL) IS NOT NULL", holders.join(", "))
}

impl Session {
    /// Returns the statement that takes the locks of these messages. [`restore`](Self::restore) releases them.
    pub(crate) fn announce_running(&mut self, group: &ConsumerGroup, leases: &[Lease]) -> Result<Option<String>> {
        if leases.is_empty() || !self.features.has_named_locks {
            return Ok(None);
        }
        let schema = &self.shared.database()?.schema;
        let mut locks = Vec::with_capacity(leases.len());
        for lease in leases {
            let name = lock_name(schema, group, lease.id.as_uuid());
            locks.push(format!("GET_LOCK('{name}', 0)"));
            self.running.push(name);
        }
        Ok(Some(format!("DO {}", locks.join(", "))))
    }
}
