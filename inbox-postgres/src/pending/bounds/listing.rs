//! [`ListingBounds`] keep a listing of the named lanes from visiting the deleted rows of drained lanes.
//!
//! A listing jumps from lane to lane, but the server only sees the names of live rows. It therefore has to pass every
//! index entry of a drained lane. With a lower bound on the due time, it rejects those entries within the index, instead
//! of fetching each one's row from the table.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use inbox_core::{ConsumerGroup, Result};

use super::Bounds;
use super::cooldown::Cooldown;
use super::lanes::MAX_LANES;
use crate::connection::values;
use crate::driver::{Pool, Query};
use crate::pending::PendingTable;
use crate::pending::row::text;
use crate::transaction::PostgresTx;

/// The minimum interval between listings without bounds, which find the lanes of messages that ended up below them.
const FULL_LISTING_INTERVAL: Duration = Duration::from_secs(30);

/// Sorts after every lane, because their names are printable ASCII.
const AFTER_ALL: &str = "\x7f";

/// The earliest due times that a listing has to scan, in microseconds since the Unix epoch.
pub(crate) struct ListingBounds {
    /// The lanes that had waiting messages at the last survey, each with the bound under which it was first found.
    known: BTreeMap<String, Option<i64>>,
    /// The bound for all other lanes. A message that nobody dequeues cannot hold it back, because its lane is known.
    others: i64,
}

impl Query<'_> {
    /// Binds the arguments of `lanes_within_bounds`, except for the limit.
    pub(crate) fn set_listing(self, bounds: &ListingBounds, before: Option<&str>) -> Self {
        let before = before.unwrap_or(AFTER_ALL);
        let known = bounds.known.iter().rev().filter(|(lane, _)| lane.as_str() < before);
        let (lanes, times): (Vec<_>, Vec<_>) = known
            .map(|(lane, time)| (text(lane), time.map(|time| time.to_string()).unwrap_or_default()))
            .unzip();
        self.set("before", text(before))
            .set("known", lanes)
            .set("known_floors", times)
            .set("other_floor", bounds.others)
    }
}

/// The part of a survey that lists the named lanes.
#[derive(Default)]
pub(super) struct LaneSurvey {
    cooldown: Cooldown,
    full_cooldown: Cooldown,
}

impl LaneSurvey {
    /// Updates what `bounds` say about the named lanes, if that is due. `bounds.settled` must precede this call, and `tx`
    /// must be READ COMMITTED, so that the listing sees every message up to that time.
    pub(super) async fn run<P: Pool>(
        &mut self,
        table: &PendingTable<'_, P>,
        tx: &mut PostgresTx<P>,
        group: &ConsumerGroup,
        bounds: &mut Bounds,
    ) -> Result<()> {
        if !self.cooldown.is_over() {
            return Ok(());
        }
        let began = Instant::now();
        let limit = i64::try_from(MAX_LANES + 1).unwrap_or(i64::MAX);
        let query = |sql| table.group_query(sql, group).set("limit", limit);
        let mut lanes: Vec<String> = Vec::new();
        if let Some(earlier) = &bounds.listing {
            let bounded = query(&table.sql.lanes.lanes_within_bounds).set_listing(earlier, None);
            lanes = values(tx.rows(bounded).await?)?;
        }
        let mut all_lanes = Vec::new();
        if bounds.listing.is_none() || self.full_cooldown.is_over() {
            all_lanes = values(tx.rows(query(&table.sql.lanes.last_lanes)).await?)?;
            self.full_cooldown = Cooldown::after(began.elapsed(), FULL_LISTING_INTERVAL);
        }
        self.cooldown = Cooldown::after(began.elapsed(), Duration::ZERO);
        bounds.update_listing(lanes, all_lanes);
        Ok(())
    }
}

impl Bounds {
    /// `within_bounds` are the lanes that a listing with the earlier bounds has found, and `all` those of one without.
    fn update_listing(&mut self, within_bounds: Vec<String>, all: Vec<String>) {
        let mut known: BTreeMap<_, _> = all.into_iter().map(|lane| (lane, None)).collect();
        if let Some(earlier) = &self.listing {
            for lane in within_bounds {
                let time = earlier.known.get(&lane).copied().unwrap_or(Some(earlier.others));
                known.insert(lane, time);
            }
        }
        self.has_named_lanes = !known.is_empty();
        let others = self.settled;
        self.listing = (known.len() <= MAX_LANES).then(|| Arc::new(ListingBounds { known, others }));
    }
}
