//! Chooses due messages and leases them, without reading those that have to wait.

use std::collections::HashMap;

use inbox_core::{ConsumerGroup, PendingMessage, PendingState, Take};
use rusqlite::{Connection, Result, Row, params};

use crate::SqliteTable;
use crate::row::{millis, new_token, query, read_with_content};

/// A message that no earlier one blocks.
struct Head {
    position: i64,
    ordering_key: Option<String>,
}

/// A running message with a valid lease.
struct Leased {
    position: i64,
    /// Whether the lease has not expired.
    lasts: bool,
}

impl SqliteTable {
    pub(crate) fn is_due(&self, connection: &Connection, group: &ConsumerGroup) -> Result<bool> {
        connection
            .prepare_cached(&self.sql.take.is_due)?
            .exists([group.as_str()])
    }

    pub(crate) fn take(&self, tx: &Connection, group: &ConsumerGroup, take: Take) -> Result<Vec<PendingMessage>> {
        // A message whose run was interrupted may have crashed its process, so it is returned alone.
        let (state, positions) = match self
            .due_heads(tx, group, PendingState::Running, take.limit.min(1))?
            .pop()
        {
            Some(interrupted) => (PendingState::Running, vec![interrupted.position]),
            None => (PendingState::Waiting, self.due_waiting(tx, group, take)?),
        };
        let mut taken = Vec::with_capacity(positions.len());
        for position in positions {
            let params = (position, new_token(), millis(take.lease));
            taken.extend(query(tx, &self.sql.take.lease, params, |row| {
                read_with_content(row, group)
            })?);
        }
        for message in &mut taken {
            message.state = state; // the row has the new state
        }
        Ok(taken)
    }

    fn leases_by_key(&self, tx: &Connection, group: &ConsumerGroup) -> Result<HashMap<String, Vec<Leased>>> {
        let mut leases: HashMap<_, Vec<_>> = HashMap::new();
        let read = |row: &Row<'_>| row.try_into();
        for (key, position, lasts) in query(tx, &self.sql.take.leases, [group.as_str()], read)? {
            leases.entry(key).or_default().push(Leased { position, lasts });
        }
        Ok(leases)
    }

    /// Returns due heads whose key nobody has, and revokes the expired leases of these keys. A retry can put a head in
    /// front of running messages.
    fn due_heads(&self, tx: &Connection, group: &ConsumerGroup, state: PendingState, limit: u32) -> Result<Vec<Head>> {
        let mut leases = self.leases_by_key(tx, group)?;
        let mut statement = tx.prepare_cached(&self.sql.take.due_heads)?;
        let mut rows = statement.query([group.as_str(), state.as_str()])?;
        let mut heads = Vec::new();
        while heads.len() < limit as usize {
            let Some(row) = rows.next()? else { break };
            let head = Head {
                position: row.get(0)?,
                ordering_key: row.get(1)?,
            };
            let rivals = head.ordering_key.as_ref().and_then(|key| leases.remove(key));
            let mut rivals = rivals.unwrap_or_default();
            rivals.retain(|rival| rival.position != head.position);
            if rivals.iter().any(|rival| rival.lasts) {
                continue;
            }
            for rival in rivals {
                tx.prepare_cached(&self.sql.take.revoke)?.execute([rival.position])?;
            }
            heads.push(head);
        }
        Ok(heads)
    }

    /// Returns the positions of waiting messages. Heads are preferred, because different keys can run in parallel.
    fn due_waiting(&self, tx: &Connection, group: &ConsumerGroup, take: Take) -> Result<Vec<i64>> {
        let heads = self.due_heads(tx, group, PendingState::Waiting, take.limit)?;
        let mut room = take.limit as usize - heads.len();
        let mut statement = tx.prepare_cached(&self.sql.take.followers)?;
        let mut positions = Vec::new();
        for head in heads {
            positions.push(head.position);
            let params = params![group.as_str(), head.ordering_key, head.position];
            let followers = statement.query_map(params, |row| Ok((row.get(0)?, row.get(1)?)))?;
            for follower in followers.take(room.min(take.per_key.saturating_sub(1) as usize)) {
                let (position, is_due): (i64, bool) = follower?;
                if !is_due {
                    break;
                }
                positions.push(position);
                room -= 1;
            }
        }
        Ok(positions)
    }
}
