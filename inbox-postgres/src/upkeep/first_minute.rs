//! Finds the minute of a group's oldest remaining record, without rescanning the index entries of purged records each
//! time.
//!
//! While a long-lived snapshot (such as a backup) is open, the purge index keeps those entries, so we cache the minute
//! and resume from it. Purgeable records can still appear before the cached minute, for example when a dead letter is
//! discarded. We therefore scan from the start of the index whenever that is cheap, and periodically otherwise.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use inbox_core::{ConsumerGroup, ErrorKind, Result};
use parking_lot::Mutex;

use super::Maintenance;
use crate::driver::{Pool, Query};
use crate::pending::Cooldown;
use crate::pending::sql::bounds::oldest_xid_row;
use crate::transaction::PostgresTx;

/// A scan from the start of the index that takes this long has skipped many rows, so its result is worth caching.
const SLOW_SEARCH: Duration = Duration::from_millis(20);

/// The cached first minute per group. Only groups whose scan was slow have an entry.
#[derive(Default)]
pub(crate) struct FirstMinutes(Mutex<HashMap<ConsumerGroup, CachedMinute>>);

struct CachedMinute {
    minute: i64,
    /// The cached minute is only valid while the timeline is unchanged, because a restore brings older records back.
    timeline: String,
    cooldown: Cooldown,
}

impl<P: Pool> Maintenance<'_, P> {
    /// Returns the minute at which to start scanning for purgeable records (those without a pending message), or `None`
    /// to scan from the start of the index.
    ///
    /// Acquires its own connection. Only an outage is returned as an error, because the role may lack the privileges
    /// for this optimization.
    pub(crate) async fn first_minute(&self, group: &ConsumerGroup) -> Result<Option<i64>> {
        let mut tx = self.db.begin_in_index_order().await?;
        match self.find_first_minute(&mut tx, group).await {
            Err(error) if error.kind() == ErrorKind::Unavailable => Err(error),
            found => tx.rollback().await.map(|()| found.unwrap_or_default()),
        }
    }

    async fn find_first_minute(&self, tx: &mut PostgresTx<P>, group: &ConsumerGroup) -> Result<Option<i64>> {
        let minutes = &self.state.first_minutes.0;
        let known = minutes.lock().remove(group);
        let mut row = tx.row(self.db.query(&self.messages.sql.bounds.oldest_xid)).await?;
        let timeline: String = row.take(oldest_xid_row::TIMELINE)?;
        let oldest_xid: Option<String> = row.take(oldest_xid_row::OLDEST_XID)?;
        if oldest_xid.is_none() || !self.has_purge_index(tx).await? {
            return Ok(None);
        }
        let known = known.filter(|known| known.timeline == timeline && !known.cooldown.is_over());
        let search = Query::unprepared(&self.state.purge.first_minute).bind(group.as_str());
        let search = search.bind(known.as_ref().map(|known| known.minute));
        let began = Instant::now();
        let minute = tx.value(search).await?;
        let took = began.elapsed();
        let new_cooldown = (took >= SLOW_SEARCH).then(|| Cooldown::after(took, Duration::ZERO));
        if let Some(cooldown) = known.map(|known| known.cooldown).or(new_cooldown) {
            minutes.lock().insert(
                group.clone(),
                CachedMinute {
                    minute,
                    timeline,
                    cooldown,
                },
            );
        }
        Ok(Some(minute))
    }
}
