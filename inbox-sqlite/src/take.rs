//! Chooses due messages and leases them, without reading those that have to wait.

use inbox_core::{ConsumerGroup, PendingMessage, PendingState, Take};
use rusqlite::{Connection, Result, params};

use crate::SqliteTable;
use crate::row::{millis, new_token, query, read_with_content};

/// A message that no earlier one blocks.
struct Head {
    position: i64,
    ordering_key: Option<String>,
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

    fn due_heads(&self, tx: &Connection, group: &ConsumerGroup, state: PendingState, limit: u32) -> Result<Vec<Head>> {
        query(
            tx,
            &self.sql.take.due_heads,
            (group.as_str(), state.as_str(), limit),
            |row| {
                Ok(Head {
                    position: row.get(0)?,
                    ordering_key: row.get(1)?,
                })
            },
        )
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
