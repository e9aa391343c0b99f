//! Takes from a backlog of messages without ordering keys, which need none of the care in [`take`](super::take). That saves
//! the server about a quarter of its time.

use inbox_core::{ConsumerGroup, PendingMessage, PendingState, Result, Take, duration_to_micros};

use super::row::read;
use crate::driver::Pool;
use crate::store::PostgresInbox;

/// For fewer messages, the statement's cost per message does not matter.
const SMALLEST_BULK: u32 = 100;

/// Returns whether the result of a take suggests that the next one can be in bulk.
pub(super) fn is_bulk(take: Take, taken: &[PendingMessage]) -> bool {
    let is_plain = |pending: &PendingMessage| pending.ordering_key.is_none() && pending.state == PendingState::Waiting;
    take.limit >= SMALLEST_BULK && taken.len() == take.limit as usize && taken.iter().all(is_plain)
}

impl<P: Pool> PostgresInbox<P> {
    /// Can return nothing although messages are due.
    pub(super) async fn take_in_bulk(&self, group: &ConsumerGroup, take: Take) -> Result<Vec<PendingMessage>> {
        let query = self
            .on_pending(&self.sql.take.take_in_bulk, group)
            .bind(i64::from(take.limit))
            .bind(duration_to_micros(take.lease))
            .bind(i64::try_from(take.bytes).unwrap_or(i64::MAX));
        let mut tx = self.begin_with(&self.shared.with_indexes).await?;
        let mut taken: Vec<(i64, PendingMessage)> = Vec::new();
        for mut row in tx.rows(query).await? {
            let (position, mut pending) = (row.take(14)?, read(row, group)?);
            pending.state = PendingState::Waiting;
            taken.push((position, pending));
        }
        tx.commit().await?;
        taken.sort_by_cached_key(|(position, _)| *position);
        Ok(taken.into_iter().map(|(_, pending)| pending).collect())
    }
}
