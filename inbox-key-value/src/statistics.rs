//! Listings and counts for operators. These read only committed entries and take no locks.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::{Duration, SystemTime};

use inbox_core::{
    ConsumerGroup, KeyQueue, PendingCounts, PendingMessage, PendingState, RecordAges, RecordCounts, Result,
};

use crate::format::{self, GROUPS, Index, Keys, Part, id_in, ids_in, queue_in, queue_of, state_in, time_in_entry};
use crate::pages::MAX_PAGE_SIZE;
use crate::{KeyValue, KeyValueInbox};

const PAGE: usize = 1_000;

/// We stop counting records after this many, and estimate the total instead.
const MAX_COUNTED: u64 = 200_000;

fn age_of(entry: &[u8], now: SystemTime) -> Result<Duration> {
    Ok(now.duration_since(time_in_entry(entry)?).unwrap_or_default())
}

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
            if counts.total >= MAX_COUNTED {
                self.estimate(keys, &mut counts, now).await?;
                break;
            }
            for (key, _) in page {
                counts.add(time_in_entry(&key)?, now);
            }
        }
        Ok(counts)
    }

    /// Extrapolates the total from a partial count, assuming that the older, uncounted records arrived at the same rate
    /// as the counted ones.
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

    pub(crate) async fn newest_age(&self, keys: Keys<'_>, now: SystemTime) -> Result<Duration> {
        let newest = self.pages(keys.index(Index::Age), 1).descending().first().await?;
        newest.first().map_or(Ok(Duration::ZERO), |(key, _)| age_of(key, now))
    }

    pub(crate) async fn ages(&self, keys: Keys<'_>) -> Result<RecordAges> {
        let now = self.clock(None).await?.now;
        let newest = self.newest_age(keys, now).await?;
        let oldest = self.oldest_processed(keys).await?;
        let oldest = oldest.map_or(Ok(Duration::ZERO), |entry| age_of(&entry, now))?;
        Ok(RecordAges::new(oldest, newest))
    }

    /// Returns the [`Index::Age`] key of the oldest record that has no pending message.
    pub(crate) async fn oldest_processed(&self, keys: Keys<'_>) -> Result<Option<Vec<u8>>> {
        // Start with a page of one entry, because the oldest record usually has no pending message.
        let mut pages = self.pages(keys.index(Index::Age), 1);
        while let Some(page) = pages.next().await? {
            for (key, _) in self.likely_processed(keys, page).await? {
                if self.peek(keys.part(id_in(&key)?, Part::Row)).await?.is_none() {
                    return Ok(Some(key));
                }
            }
            pages.resize(MAX_PAGE_SIZE);
        }
        Ok(None)
    }

    pub(crate) async fn visit_since(
        &self,
        keys: Keys<'_>,
        since: SystemTime,
        visit: impl FnMut(&PendingMessage),
    ) -> Result<()> {
        let (mut ids, mut pages) = (
            BTreeSet::new(),
            self.pages(keys.since(Index::List, since), MAX_PAGE_SIZE),
        );
        while let Some(page) = pages.next().await? {
            ids.extend(ids_in::<Vec<_>>(&page)?);
        }
        self.visit_messages(keys, ids, visit).await
    }

    pub(crate) async fn longest_queues(
        &self,
        keys: Keys<'_>,
        only: Option<&str>,
        limit: usize,
    ) -> Result<Vec<KeyQueue>> {
        let range = only.map_or_else(|| keys.queues(), |key| keys.queue(&queue_of(key)));
        let (mut queues, mut pages) = (HashMap::new(), self.pages(range, MAX_PAGE_SIZE));
        while let Some(page) = pages.next().await? {
            for (key, _) in page {
                let first = id_in(&key)?;
                let queue = queues.entry(queue_in(&key)?).or_insert(KeyQueue { first, length: 0 });
                queue.length += 1;
            }
        }
        let mut longest: Vec<KeyQueue> = queues.into_values().filter(|queue| queue.length > 1).collect();
        longest.sort_by_key(|queue| (Reverse(queue.length), queue.first));
        longest.truncate(limit);
        Ok(longest)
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
                    // The message may have changed since the index scan, so check that its state is still wanted and
                    // that its creation time still matches the index entry.
                    listed.extend(pending.filter(|pending| is_wanted(pending.state) && pending.created_at == parked));
                }
            }
        }
        Ok(listed)
    }

    pub(crate) async fn pending_counts(&self, keys: Keys<'_>) -> Result<PendingCounts> {
        let (mut states, mut pages) = (BTreeMap::new(), self.pages(keys.index(Index::List), MAX_PAGE_SIZE));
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
