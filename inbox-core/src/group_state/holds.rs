//! Operator methods that list and end holds. A hold is a temporary stop of all messages that share a rate limit.

use std::time::SystemTime;

use super::rows::{GroupState, LimitRow, Rows};
#[cfg(doc)]
use crate::Checkpoints;
use crate::checkpoints::shards::Shards;
use crate::error::{Error, ErrorKind, Result};
use crate::inbox::Inbox;
use crate::store::InboxStore;

/// How many times `end_hold` tries its compare-and-swap before it fails. Consumers write the same row, so a swap can
/// lose.
const ATTEMPTS: usize = 10;

/// A temporary stop of all messages that share a rate limit.
///
/// A handler starts a hold by returning [`Error::hold_back`], typically after an HTTP 429 from a downstream service.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Hold {
    /// The id of the rate limit whose messages are stopped. Pass it to [`Inbox::end_hold`] to resume them early. A
    /// later hold on that limit has the same id.
    pub id: String,
    /// What the rate limit applies to, such as `the route "labels.print"`.
    pub scope: String,
    /// When the hold expires, by the store's clock.
    pub until: SystemTime,
    /// The reason that the handler passed to [`Error::hold_back`]. Empty if the hold comes from version 0.1.4 of this
    /// library, which stored no reason.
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
    /// Returns the group's active holds. A hold temporarily stops all messages that share a rate limit, and starts when
    /// a handler returns [`Error::hold_back`].
    ///
    /// Holds are stored in the [checkpoint table](Checkpoints). The list is empty if that table is missing or the store
    /// does not support it. Cancel safe.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Checkpoints::read_checkpoints`].
    pub async fn holds(&self) -> Result<Vec<Hold>> {
        let shards = Shards::of(self.store());
        let mut holds = Vec::new();
        for shard in shards.all() {
            let read = match GroupState::in_table(shard, self.group()).read::<LimitRow>().await {
                Err(error) if error.kind() == ErrorKind::Schema => continue,
                read => read?,
            };
            holds.extend(Hold::all_in(&read));
        }
        Ok(holds)
    }

    /// Ends a [hold](Self::holds), a temporary stop that a handler put on all messages that share a rate limit. Returns
    /// `false` if there is no active hold with this id. Cancel safe.
    ///
    /// The reason that the handler gave is deleted. Within a few seconds, the messages resume at the configured rate,
    /// and a handler can request a new hold.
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
        let read = state.read::<LimitRow>().await?;
        let mut row = read.limit(id);
        if row.hold(read.now()).is_none() {
            return Ok(false);
        }
        row.held_until = 0;
        row.held_for.clear();
        if state.write(&read.with_key(id), Some(&row)).await? {
            return Ok(true);
        }
    }
    Err(Error::new(
        ErrorKind::Conflict,
        "the consumers keep changing the rate limit; try again",
    ))
}
