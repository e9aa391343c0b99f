//! [`Pages`], and what the engine learns of many messages without a call for each.

use std::collections::{BTreeSet, HashSet};
use std::ops::Range;
use std::time::Duration;

use inbox_core::{MessageId, PendingMessage, Result};

use crate::format::{self, Index, Keys, Part, id_in, time_in_entry};
use crate::{Entry, KeyValue, KeyValueInbox, Scan};

/// The most entries that a [`Scan`] may ask for. That suits indexes, whose entries are small.
pub(crate) const MAX_PAGE_SIZE: usize = 10_000;

/// Nearly every message is parked within this time after its claim, because one transaction does both.
const TIME_TO_PARK: Duration = Duration::from_secs(5);

/// A page of whole messages has this many entries. The fewest are the parts of one message.
const MIN_PARTS: usize = 3;
const MAX_PARTS: usize = 1_000;

/// The next page of whole messages is smaller if one has more bytes than this.
const PAGE_BYTES: usize = 1 << 20;

/// Reads a range of committed entries in parts.
pub(crate) struct Pages<'s, K> {
    store: &'s KeyValueInbox<K>,
    next: Option<Scan>,
}

impl<K: KeyValue> Pages<'_, K> {
    pub(crate) fn descending(mut self) -> Self {
        self.next = self.next.map(Scan::descending);
        self
    }

    /// Changes the size of the remaining pages.
    pub(crate) const fn resize(&mut self, size: usize) {
        if let Some(scan) = &mut self.next {
            scan.limit = size;
        }
    }

    /// Returns `None` at the end.
    pub(crate) async fn next(&mut self) -> Result<Option<Vec<Entry>>> {
        let Some(mut scan) = self.next.take().filter(|scan| !scan.keys.is_empty()) else {
            return Ok(None);
        };
        scan.limit = scan.limit.clamp(1, MAX_PAGE_SIZE);
        let page = self.store.database().scan(scan.clone()).await?;
        if let Some((last, _)) = page.get(scan.limit - 1) {
            if scan.is_descending {
                scan.keys.end.clone_from(last);
            } else {
                scan.keys.start = format::after(last);
            }
            self.next = Some(scan);
        }
        Ok((!page.is_empty()).then_some(page))
    }

    pub(crate) async fn all(mut self) -> Result<Vec<Entry>> {
        let mut all = Vec::new();
        while let Some(page) = self.next().await? {
            all.extend(page);
        }
        Ok(all)
    }

    pub(crate) async fn first(mut self) -> Result<Vec<Entry>> {
        Ok(self.next().await?.unwrap_or_default())
    }
}

impl<K: KeyValue> KeyValueInbox<K> {
    pub(crate) const fn pages(&self, keys: Range<Vec<u8>>, size: usize) -> Pages<'_, K> {
        Pages {
            store: self,
            next: Some(Scan::new(keys, size)),
        }
    }

    /// Returns those of a page of [`Index::Age`] that may have no pending message. Only a few of them have one.
    pub(crate) async fn likely_processed(&self, keys: Keys<'_>, mut records: Vec<Entry>) -> Result<Vec<Entry>> {
        let (Some((first, _)), Some((last, _))) = (records.first(), records.last()) else {
            return Ok(records);
        };
        let start = keys.since(Index::List, time_in_entry(first)?).start;
        let end = keys.before(Index::List, time_in_entry(last)? + TIME_TO_PARK).end;
        let mut pages = self.pages(start..end, records.len());
        while !records.is_empty() {
            let Some(page) = pages.next().await? else { break };
            let pending: HashSet<MessageId> = format::ids_in(&page)?;
            records.retain(|(key, _)| !id_in(key).is_ok_and(|id| pending.contains(&id)));
            pages.resize(MAX_PAGE_SIZE);
        }
        Ok(records)
    }

    /// Visits those of the messages that are still pending. Each page begins at the next one that is wanted.
    pub(crate) async fn visit_messages(
        &self,
        keys: Keys<'_>,
        mut wanted: BTreeSet<MessageId>,
        mut visit: impl FnMut(&PendingMessage),
    ) -> Result<()> {
        let mut size = MIN_PARTS;
        while let (Some(&first), Some(&last)) = (wanted.first(), wanted.last()) {
            let range = keys.part(first, Part::Row)..keys.part(last, Part::Content);
            let page = self.pages(range, size).first().await?;
            let is_read = |id: &MessageId| {
                page.get(size - 1)
                    .is_none_or(|(end, _)| keys.part(*id, Part::Renewal) <= *end)
            };
            while let Some(id) = wanted.first().copied().filter(is_read) {
                wanted.remove(&id);
                if let Some(pending) = self.pending_in(keys, id, &page)? {
                    visit(&pending);
                }
            }
            // The payloads lie between the rows.
            let bytes: usize = page.iter().map(|(_, value)| value.len()).sum();
            size = if bytes > PAGE_BYTES { size / 2 } else { size * 2 }.clamp(MIN_PARTS, MAX_PARTS);
        }
        Ok(())
    }
}
