//! Finds the minute in which a group's records begin, without passing purged records again and again.
//!
//! While a backup holds a snapshot, the index for purging keeps them. Records can still turn up before a known minute, such as
//! that of a discarded dead letter. So the search starts from the beginning whenever that is cheap, and otherwise now and then.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use inbox_core::{ConsumerGroup, ErrorKind, Result, Transactions};
use parking_lot::Mutex;

use crate::bounds::Rest;
use crate::connection::one;
use crate::driver::{Pool, Query};
use crate::store::PostgresInbox;
use crate::tx::PostgresTx;

/// A search from the beginning that takes longer has passed many rows.
const SLOW: Duration = Duration::from_millis(20);

/// Only for the groups whose search is slow.
#[derive(Default)]
pub(crate) struct FirstMinutes(Mutex<HashMap<ConsumerGroup, Known>>);

struct Known {
    minute: i64,
    /// A restore brings older records back.
    timeline: String,
    rest: Rest,
}

impl<P: Pool> PostgresInbox<P> {
    /// Returns the minute from which to look for records without a pending message, or `None` for the beginning. It needs a
    /// connection of its own, and fails only in an outage, because a role may lack the privileges for it.
    pub(crate) async fn first_minute(&self, group: &ConsumerGroup) -> Result<Option<i64>> {
        let mut tx = self.begin_in_index_order().await?;
        match self.find_first_minute(&mut tx, group).await {
            Err(error) if error.kind() == ErrorKind::Unavailable => Err(error),
            found => self.rollback(tx).await.map(|()| found.unwrap_or_default()),
        }
    }

    async fn find_first_minute(&self, tx: &mut PostgresTx<P>, group: &ConsumerGroup) -> Result<Option<i64>> {
        let minutes = &self.shared.first_minutes.0;
        let known = minutes.lock().remove(group);
        let mut row = one(tx.rows(self.query(&self.sql.bounds.holder)).await?)?;
        let (timeline, Some(_holder)) = (row.take::<String>(0)?, row.take::<Option<String>>(1)?) else {
            return Ok(None);
        };
        if !self.has_purge_index(tx).await? {
            return Ok(None);
        }
        let known = known.filter(|known| known.timeline == timeline && !known.rest.is_over());
        let search = Query::unprepared(&self.sql.purge.first_minute).bind(group.as_str());
        let (search, began) = (search.bind(known.as_ref().map(|known| known.minute)), Instant::now());
        let minute = one(tx.rows(search).await?)?.take(0)?;
        let took = began.elapsed();
        let new_rest = (took >= SLOW).then(|| Rest::after(took, Duration::ZERO));
        if let Some(rest) = known.map(|known| known.rest).or(new_rest) {
            minutes.lock().insert(group.clone(), Known { minute, timeline, rest });
        }
        Ok(Some(minute))
    }
}
