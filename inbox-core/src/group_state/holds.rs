//! Shows the holds of rate limits to operators, and ends them.

use std::time::SystemTime;

use super::rows::{GroupState, LimitRow, Rows};
#[cfg(doc)]
use crate::Checkpoints;
use crate::checkpoints::shards::Shards;
use crate::error::{Error, ErrorKind, Result};
use crate::inbox::Inbox;
use crate::store::InboxStore;

/// How often a change is tried beside the consumers.
const ATTEMPTS: usize = 10;

/// A rate limit under which nothing runs, because a handler has returned [`Error::hold_back`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Hold {
    /// Pass this to [`Inbox::end_hold`]. It is the same for all holds of one limit.
    pub id: String,
    /// What is limited, such as `the route "labels.print"`.
    pub scope: String,
    /// When it ends by itself, by the store's clock.
    pub until: SystemTime,
    /// The reason that the handler gave. Empty if version 0.1.4 has stored the hold.
    pub reason: String,
}

impl Hold {
    pub(crate) fn all_in(limits: &Rows<LimitRow>) -> Vec<Self> {
        let mut holds = Vec::new();
        for (id, row) in limits.all() {
            let Some(until) = row.hold(limits.now()) else { continue };
            holds.push(Self {
                id,
                scope: if row.scope.is_empty() {
                    "a rate limit".into()
                } else {
                    row.scope
                },
                until,
                reason: row.held_for,
            });
        }
        holds
    }
}

/// # For operators: holds of rate limits
impl<S: InboxStore> Inbox<S> {
    /// Returns the group's holds. There are none if the store, or this database, keeps no checkpoints. Cancel safe.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Checkpoints::read_checkpoints`].
    pub async fn holds(&self) -> Result<Vec<Hold>> {
        let shards = Shards::of(self.store());
        let mut holds = Vec::new();
        for shard in shards.all() {
            let read = match GroupState::in_table(shard, self.group()).limits().await {
                Err(error) if error.kind() == ErrorKind::Schema => continue,
                read => read?,
            };
            holds.extend(Hold::all_in(&read));
        }
        Ok(holds)
    }

    /// Ends a [hold](Self::holds) and deletes its reason. Within a few seconds, its messages run at the limit's rate
    /// again, and a handler can ask for another hold. Returns `false` if there is no hold with this id. Cancel safe.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Checkpoints`].
    pub async fn end_hold(&self, id: &str) -> Result<bool> {
        let shards = Shards::of(self.store());
        let mut has_ended = false;
        for shard in shards.all() {
            has_ended |= match end_hold(GroupState::in_table(shard, self.group()), id).await {
                Err(error) if error.kind() == ErrorKind::Schema => continue,
                ended => ended?,
            };
        }
        Ok(has_ended)
    }
}

async fn end_hold(state: GroupState<'_>, id: &str) -> Result<bool> {
    for _ in 0..ATTEMPTS {
        let read = state.limits().await?;
        let mut row = read.get(id);
        if row.hold(read.now()).is_none() {
            return Ok(false);
        }
        row.held_until = 0;
        row.held_for.clear();
        if state.set_limit(&read, id, Some(&row)).await? {
            return Ok(true);
        }
    }
    Err(Error::new(
        ErrorKind::Conflict,
        "the consumers keep changing the rate limit; try again",
    ))
}
