//! Lists and counts for operators. All of it reads committed entries, and locks nothing.

use std::collections::BTreeMap;
use std::time::SystemTime;

use inbox_core::{ConsumerGroup, PendingCounts, PendingMessage, PendingState, RecordAges, RecordCounts, Result};

use crate::format::{self, GROUPS, Index, Keys, Part, id_in, state_in, time_in_entry};
use crate::{KeyValue, KeyValueInbox};

const PAGE: usize = 1_000;

/// Beyond this number of records, the total is an estimate.
const MOST_COUNTED: u64 = 200_000;

impl<K: KeyValue> KeyValueInbox<K> {
    pub(crate) async fn groups_with_messages(&self) -> Result<Vec<ConsumerGroup>> {
        let (mut groups, mut rest) = (Vec::new(), format::with_prefix(GROUPS.into()));
        while let Some((key, _)) = self.pages(rest.clone(), 1).first().await?.pop() {
            let group = format::group_in(&key)?;
            rest.start = Keys(&group).end();
            for index in [Index::Age, Index::List] {
                if !self.pages(Keys(&group).index(index), 1).first().await?.is_empty() {
                    groups.push(group);
                    break;
                }
            }
        }
        Ok(groups)
    }

    pub(crate) async fn record_counts(&self, keys: Keys<'_>) -> Result<RecordCounts> {
        let (now, mut counts) = (self.clock(None).await?.now, RecordCounts::default());
        let mut pages = self.pages(keys.index(Index::Age), PAGE).descending();
        while let Some(page) = pages.next().await? {
            if counts.total >= MOST_COUNTED {
                self.estimate(keys, &mut counts, now).await?;
                break;
            }
            for (key, _) in page {
                counts.add(time_in_entry(&key)?, now);
            }
        }
        Ok(counts)
    }

    /// Assumes that the older records have come at the rate of those that were counted.
    async fn estimate(&self, keys: Keys<'_>, counts: &mut RecordCounts, now: SystemTime) -> Result<()> {
        let age = |time| now.duration_since(time).unwrap_or_default().as_millis().max(1);
        let counted = counts.oldest.map_or(1, age);
        for (key, _) in self.pages(keys.index(Index::Age), 1).first().await? {
            counts.oldest = Some(time_in_entry(&key)?);
        }
        let total = u128::from(counts.total) * counts.oldest.map_or(1, age) / counted;
        (counts.total, counts.is_estimate) = (total.try_into().unwrap_or(u64::MAX), true);
        if counted < 3_600_000 {
            counts.continue_average();
        }
        Ok(())
    }

    pub(crate) async fn ages(&self, keys: Keys<'_>) -> Result<RecordAges> {
        let (now, mut ages) = (self.clock(None).await?.now, RecordAges::default());
        let age = |key: &[u8]| time_in_entry(key).map(|time| now.duration_since(time).unwrap_or_default());
        for (key, _) in self.pages(keys.index(Index::Age), 1).descending().first().await? {
            ages.newest = age(&key)?;
        }
        let mut pages = self.pages(keys.index(Index::Age), PAGE);
        while let Some(page) = pages.next().await? {
            for (key, _) in page {
                if self.peek(keys.part(id_in(&key)?, Part::Row)).await?.is_none() {
                    return Ok(RecordAges::new(age(&key)?, ages.newest));
                }
            }
        }
        Ok(ages)
    }

    pub(crate) async fn list(
        &self,
        keys: Keys<'_>,
        state: Option<PendingState>,
        after: Option<&PendingMessage>,
        limit: usize,
    ) -> Result<Vec<PendingMessage>> {
        let (mut listed, mut range) = (Vec::new(), keys.index(Index::List));
        if let Some(last) = after {
            range.start = format::after(&keys.entry(Index::List, last.created_at, last.message.id));
        }
        let (mut pages, is_wanted) = (self.pages(range, PAGE), |found| {
            state.is_none_or(|state| state == found)
        });
        while let Some(page) = pages.next().await? {
            for (key, value) in page {
                if listed.len() == limit {
                    return Ok(listed);
                }
                if is_wanted(state_in(&value)?) {
                    let (pending, parked) = (
                        self.peek_pending(keys, id_in(&key)?, Part::Renewal).await?,
                        time_in_entry(&key)?,
                    );
                    // It may have changed since the scan.
                    listed.extend(pending.filter(|pending| is_wanted(pending.state) && pending.created_at == parked));
                }
            }
        }
        Ok(listed)
    }

    pub(crate) async fn pending_counts(&self, keys: Keys<'_>) -> Result<PendingCounts> {
        let (mut states, mut pages) = (BTreeMap::new(), self.pages(keys.index(Index::List), PAGE));
        while let Some(page) = pages.next().await? {
            for (key, value) in page {
                states.entry(state_in(&value)?).or_insert((0, time_in_entry(&key)?)).0 += 1;
            }
        }
        let mut counts = PendingCounts::default();
        for (state, (count, oldest)) in states {
            counts.set(state, count, Some(oldest));
        }
        Ok(counts)
    }
}
