//! [`Survey`] checks whether a group needs lower bounds for its index scans, and advances them.

use std::time::{Duration, Instant};

use foldhash::HashMap;
use inbox_core::{ConsumerGroup, LaneQuota, Result};
use parking_lot::Mutex;

use super::cooldown::Cooldown;
use super::keys::HotKeys;
use super::listing::LaneSurvey;
use super::old_snapshot::OldSnapshotDetector;
use super::writers::{SearchTotals, Writers};
use super::{Bounds, State};
use crate::driver::{Pool, Row};
use crate::pending::PendingTable;
use crate::pending::sql::rows::{server_row, times_row};
use crate::transaction::PostgresTx;

/// The minimum interval between the slow scans that start at the beginning of the index, to find any messages below the
/// scan bounds.
const MIN_COOLDOWN: Duration = Duration::from_secs(2);

/// The statement timeout for a scan from the start of the index. The scan runs inside a dequeue or count, which has to
/// wait for it.
const FULL_SEARCH_TIMEOUT: Duration = Duration::from_secs(3);

/// The state that carries over from one survey (refresh of a group's bounds) to the next.
#[derive(Default)]
pub(super) struct Survey {
    timeline: String,
    old_snapshot: OldSnapshotDetector,
    writers: Writers,
    cooldown: Cooldown,
    lanes: LaneSurvey,
}

impl Survey {
    /// Computes the group's scan bounds, and returns them with the time that this took.
    ///
    /// Returns `None` if the group needs no bounds. Also returns `None` if no bound is safe yet, because an open
    /// transaction could still commit a message below it.
    pub(super) async fn run<P: Pool>(
        &mut self,
        table: &PendingTable<'_, P>,
        group: &ConsumerGroup,
        state: &Mutex<State>,
    ) -> Result<Option<(Bounds, Duration)>> {
        let mut tx = table.db.begin_in_index_order().await?;
        let began = Instant::now();
        let found = self.advance(table, &mut tx, group, state).await?;
        let took = began.elapsed();
        let Some((mut bounds, is_first)) = found else {
            return tx.rollback().await.map(|()| None);
        };
        if is_first {
            self.lanes = LaneSurvey::default();
        }
        self.lanes.run(table, &mut tx, group, &mut bounds).await?;
        tx.rollback().await?;
        if is_first {
            tracing::debug!(%group, "a long transaction keeps deleted messages in the table; takes skip them");
            self.cooldown = Cooldown::after(took, MIN_COOLDOWN);
            return Ok(Some((bounds, Duration::ZERO)));
        }
        if self.cooldown.is_over() {
            let began = Instant::now();
            // The scan is slow, so we wait before repeating it. Set the longest wait now, in case this future is
            // dropped during the scan, and correct it afterwards.
            self.cooldown = Cooldown::after(FULL_SEARCH_TIMEOUT, MIN_COOLDOWN);
            if let Err(error) = search_from_the_start(table, group, &mut bounds).await {
                tracing::debug!(%group, %error, "cannot look for messages behind the bounds; trying again later");
            }
            self.cooldown = Cooldown::after(began.elapsed(), MIN_COOLDOWN);
        }
        Ok(Some((bounds, took)))
    }

    /// Reads the server's state from a [`server_row`], and drops the scan bounds if:
    ///
    /// - no old snapshot blocks vacuum anymore,
    /// - the timeline has changed, which means that the database may have lost commits, or
    /// - the server's clock has gone backward.
    fn note_server(&mut self, server: &mut Row, state: &Mutex<State>) -> Result<()> {
        let timeline: String = server.take(server_row::TIMELINE)?;
        let now = server.take(server_row::NOW)?;
        let oldest_xid = server.take(server_row::OLDEST_XID)?;
        let next_transaction = server.take(server_row::NEXT_TRANSACTION)?;
        if timeline != self.timeline || self.writers.is_ahead_of(now) {
            self.timeline = timeline;
            self.old_snapshot = OldSnapshotDetector::default();
        }
        self.old_snapshot.note(Instant::now(), oldest_xid, next_transaction);
        // If we just replaced the detector, this branch runs too and discards the invalid bounds. A new detector never
        // reports an old snapshot on its first check.
        if !self.old_snapshot.exists() {
            self.writers = Writers::default();
            let mut state = state.lock();
            state.bounds = None;
            state.keys = HotKeys::on(self.timeline.clone());
        }
        Ok(())
    }

    /// Computes the new bounds, and returns them with a flag that is true if the group had none before. `tx` must be
    /// READ COMMITTED, so that each statement sees all earlier commits.
    async fn advance<P: Pool>(
        &mut self,
        table: &PendingTable<'_, P>,
        tx: &mut PostgresTx<P>,
        group: &ConsumerGroup,
        state: &Mutex<State>,
    ) -> Result<Option<(Bounds, bool)>> {
        let sql = &table.sql.bounds;
        let mut server = tx.row(table.db.query(&sql.server.sql)).await?;
        self.note_server(&mut server, state)?;
        if !self.old_snapshot.exists() {
            return Ok(None);
        }

        // We are about to list the open write transactions. Once they have ended, we assume that no message can appear
        // at or below the highest dequeued position. That only holds if the position was assigned before we made the
        // list, so read the position first.
        let lanes = state.lock().lanes.list();
        let (earlier, searches, has_keys, keys) = {
            let mut state = state.lock();
            let keys = state.keys.list();
            let searches = SearchTotals {
                time: state.searched,
                position: state.keys.position,
            };
            (state.bounds.clone(), searches, state.keys.has_any(), keys)
        };
        let Some(settled) = self.writers.settled(table, tx, group, &lanes, searches).await? else {
            return Ok(None);
        };

        let mut positions = None;
        if !keys.is_empty() && settled.position.is_some() && server.take(server_row::HAS_RUNNING_INDEX)? {
            let query = table
                .group_query(&sql.positions, group)
                .set_floors(earlier.as_deref())
                .set("timeline", self.timeline.clone())
                .set("keys", keys)
                .set("settled", settled.position);
            positions = tx.value(query).await?;
        }
        let query = table
            .group_query(&sql.times, group)
            .set_lanes(&lanes, earlier.as_deref())
            .set("lease_floor", earlier.as_ref().map(|earlier| earlier.running))
            .set("key_floors", positions.clone())
            .set("settled", settled.time);
        let mut row = tx.row(query).await?;
        let bounds = Bounds {
            waiting: bounds_by_lane(lanes, &mut row)?,
            running: row.take(times_row::RUNNING)?,
            positions,
            has_keys,
            has_named_lanes: earlier.as_ref().is_some_and(|earlier| earlier.has_named_lanes),
            listing: earlier.as_ref().and_then(|earlier| earlier.listing.clone()),
            settled: settled.time,
            timeline: self.timeline.clone(),
        };
        Ok(Some((bounds, earlier.is_none())))
    }
}

/// Reads the bounds of `lanes` from a [`times_row`].
fn bounds_by_lane(lanes: Vec<LaneQuota>, row: &mut Row) -> Result<HashMap<String, i64>> {
    let times: String = row.take(times_row::WAITING)?;
    let pairs = lanes.into_iter().zip(times.split(' '));
    Ok(pairs
        .filter_map(|(asked, time)| Some((asked.lane, time.parse().ok()?)))
        .collect())
}

/// Recomputes the earliest due times to scan, this time from the start of the index. This finds messages that ended up
/// below the current `bounds` because of manual SQL, an older library version, or a clock change.
async fn search_from_the_start<P: Pool>(
    table: &PendingTable<'_, P>,
    group: &ConsumerGroup,
    bounds: &mut Bounds,
) -> Result<()> {
    let settings = &table.db.setups.with_indexes;
    let limit = FULL_SEARCH_TIMEOUT.as_millis();
    let setup = format!("{settings}; SET LOCAL statement_timeout = {limit}");
    let mut tx = table.db.begin_with(&setup).await?;
    let lanes: Vec<_> = bounds
        .waiting
        .keys()
        .map(|lane| LaneQuota::new(lane, u32::MAX))
        .collect();
    let query = table
        .group_query(&table.sql.bounds.times, group)
        .set_lanes(&lanes, None)
        .set("lease_floor", None::<i64>)
        .set("key_floors", bounds.positions.clone())
        .set("settled", bounds.settled);
    let mut row = tx.row(query).await?;
    bounds.waiting = bounds_by_lane(lanes, &mut row)?;
    bounds.running = row.take(times_row::RUNNING)?;
    // The sweep repairs messages that are hidden from dequeues by a stale `is_behind` flag. It is slow too, because it
    // scans past every key's deleted rows, so it shares this function's schedule. If a repaired message is below the
    // bounds, the next call finds it.
    table.sweep(&mut tx, group).await?;
    tx.commit().await
}
