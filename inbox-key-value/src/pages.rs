//! Paginated scans ([`Pages`]), and bulk reads that avoid a database round trip per message.

use std::collections::{BTreeSet, HashSet};
use std::ops::Range;
use std::time::Duration;

use inbox_core::{MessageId, PendingMessage, Result};

use crate::format::{self, Index, Keys, Part, id_in, time_in_entry};
use crate::{Entry, KeyValue, KeyValueInbox, Scan};

/// The maximum number of entries that a [`Scan`] may request. Pages this large suit indexes, whose entries are small.
pub(crate) const MAX_PAGE_SIZE: usize = 10_000;

/// The longest time that we expect between writing a message's deduplication record and storing the message as pending.
/// The gap is nearly always shorter, because one transaction does both.
const TIME_TO_PARK: Duration = Duration::from_secs(5);

/// The minimum and maximum page size, in entries, for scans of whole messages. A page must fit one message, which has
/// up to three entries: its row, its lease renewal and its content.
const MIN_PARTS: usize = 3;
const MAX_PARTS: usize = 1_000;

/// When a page of full messages exceeds this many bytes, we halve the size of the next page.
const PAGE_BYTES: usize = 1 << 20;

/// A cursor that reads a range of committed entries one page at a time.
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

    /// Returns whether the last page was full, so that the range may have more entries.
    pub(crate) const fn has_more(&self) -> bool {
        self.next.is_some()
    }

    /// Reads the next page. Returns `None` at the end of the range.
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

    /// Filters a page of [`Index::Age`] entries down to the records that probably have no pending message.
    ///
    /// We only look for pending messages that were created at about the same time as these records. A few of the
    /// returned records may therefore still have a pending message, and the caller must check each one.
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

    /// Calls `visit` for each message in `wanted` that is still pending. Each scan starts at the next wanted id, which
    /// skips long stretches of other messages.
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
            // Payloads are stored between the rows, so the scan reads them too. Adapt the page size to their size.
            let bytes: usize = page.iter().map(|(_, value)| value.len()).sum();
            size = if bytes > PAGE_BYTES { size / 2 } else { size * 2 }.clamp(MIN_PARTS, MAX_PARTS);
        }
        Ok(())
    }
}
