//! Finds where a purge should start: the minute in which a group's oldest purgeable record was written.
//!
//! While a long-lived snapshot (such as a backup) is open, vacuum can't remove the index entries of deleted records.
//! Each scan from the start of the index would have to skip them all. If such a scan is slow, we therefore cache the
//! minute that it found, and start there next time.
//!
//! An older record can still become purgeable later, for example when an operator discards its dead letter. To find
//! such records, we periodically drop the cached minute and scan from the start again.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use inbox_core::{ConsumerGroup, ErrorKind, Result};
use parking_lot::Mutex;

use super::Maintenance;
use crate::driver::{Pool, Query};
use crate::pending::Cooldown;
use crate::pending::sql::rows::oldest_xid_row;
use crate::transaction::PostgresTx;

/// If the search for a group's oldest record takes this long, it had to skip many index entries, such as those of
/// deleted records. We then cache the result, so that the next search can start from there.
const SLOW_SEARCH: Duration = Duration::from_millis(20);

/// For each group, the minute in which its oldest purgeable record was written. A group only has an entry if finding
/// that minute was slow.
#[derive(Default)]
pub(crate) struct FirstMinutes(Mutex<HashMap<ConsumerGroup, CachedMinute>>);

struct CachedMinute {
    minute: i64,
    /// A string that changes when the database is restarted or restored. If it changes, we discard `minute`, because a
    /// restore can bring back older records.
    timeline: String,
    cooldown: Cooldown,
}

impl<P: Pool> Maintenance<'_, P> {
    /// Returns the minute in which the group's oldest purgeable record was written, so that scans can start there. A
    /// record is purgeable if its message is not in the pending table. `None` means to scan from the start of the
    /// index.
    ///
    /// This is only an optimization, and the role may lack the privileges for it. A failed query therefore also returns
    /// `None`, unless the database is unavailable. Acquires its own connection.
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
        let mut row = tx.row(self.db.query(&self.messages.sql.bounds.oldest_xid.sql)).await?;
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
