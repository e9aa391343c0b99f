//! The takes of an idle consumer, as scripts. An ordinary take follows if these cannot decide.

use std::time::Instant;

use inbox_core::{ConsumerGroup, PendingMessage, PendingState, Result, Take};

use crate::driver::Pool;
use crate::pending::PendingTable;
use crate::pending::bounds::Bounds;
use crate::pending::groups::GroupState;
use crate::transaction::End;

/// A script commits its leases before its answer has arrived, so that must not take long. It leases nothing if more bytes are due.
const MOST_BYTES: usize = 64 * 1024;

impl<P: Pool> PendingTable<'_, P> {
    /// Leases waiting messages without keys in one request. Can lease nothing although messages are due.
    ///
    /// Only call this just after the server has answered. A request that is sent into an outage could commit after its time limit,
    /// and its messages would lose an attempt.
    pub(super) async fn take_new(
        &self,
        group: &ConsumerGroup,
        mut take: Take,
        GroupState { backlog, surveyor }: &GroupState,
    ) -> Result<Vec<PendingMessage>> {
        if !self.db.has_scripts() || surveyor.has_bounds() {
            // The ordinary take then does without a glance.
            backlog.lock().set_busy(true);
            return Ok(Vec::new());
        }
        take.bytes = take.bytes.min(MOST_BYTES);
        let lease = [self.without_keys_query(&self.sql.take.new_without_keys, group, take, None)];
        let began = Instant::now();
        let setup = &self.db.setups.with_indexes;
        let rows = self.db.try_script(setup, &lease, End::Commit).await?;
        surveyor.spent(began.elapsed());
        let mut round = self.read_without_keys(rows.unwrap_or_default(), group, PendingState::Waiting)?;
        backlog.lock().set_busy(round.taken.len() > 1);
        round.taken.sort_by_key(|(position, _)| *position);
        Ok(round.taken.into_iter().map(|(_, pending)| pending).collect())
    }

    /// Returns `true` only if no message is due. Takes one request, and one more when it is time for a sweep.
    pub(super) async fn is_still_idle(&self, group: &ConsumerGroup, bounds: Option<&Bounds>) -> Result<bool> {
        let setup = &self.db.setups.with_indexes;
        let glance = [self.glance_query(group, bounds)];
        let Some(rows) = self.db.try_script(setup, &glance, End::Rollback).await? else {
            return Ok(false);
        };
        let glance = self.read_glance(rows, group, bounds)?;
        if glance.due.is_some() {
            return Ok(false);
        }
        // With bounds, surveys decide when a sweep is due.
        if !glance.has_keys || bounds.is_some() {
            return Ok(true);
        }
        let Some(sweep) = self.start_sweep(group) else {
            return Ok(true);
        };
        let script = self.db.try_script(setup, std::slice::from_ref(&sweep), End::Commit);
        let rows = match script.await? {
            Some(rows) => rows,
            None => self.db.run_with(setup, sweep).await?,
        };
        let has_repaired = self.end_sweep(rows, group)?;
        Ok(!has_repaired)
    }
}
