//! Finds the messages that match a filter.

use std::collections::BTreeMap;
use std::{fmt, vec};

use super::PendingFilter;
use crate::error::Result;
use crate::inbox::Inbox;
use crate::message::Headers;
use crate::store::Pending;
use crate::store::types::{PendingMessage, ScanPage, Scanned};

/// The maximum number of messages to read per page.
const MAX_PAGE_SIZE: u32 = 1_000;

/// The minimum page size. Used for the first page, before we know how large the rows are, and when errors are very
/// long.
const MIN_PAGE_SIZE: u32 = 50;

/// The target for the total size of a page's errors, ids and subjects, in bytes. Needed because earlier versions stored
/// errors of unlimited length.
const TEXT_BYTES_PER_PAGE: usize = 8 << 20;

/// A message of at least this size is fetched in a separate request instead of with its page. A page of 1,000 messages
/// therefore holds at most 16 MiB of payloads.
const LARGE_MESSAGE_BYTES: u32 = 16 * 1024;

/// Iterates over the pending messages that match a filter, in the order in which they became pending. Holds one page in
/// memory at a time.
///
/// A scan takes no locks, so messages that change during the scan may or may not be returned.
#[must_use = "a scan reads nothing until `next` is called"]
pub struct Scan<S> {
    inbox: Inbox<S>,
    filter: PendingFilter,
    content: Content,
    page: vec::IntoIter<Scanned>,
    /// The last message of the previous page, which is the cursor for the next page.
    last: Option<Scanned>,
    page_size: u32,
    is_last_page: bool,
}

/// What a scan does with headers and payloads.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Content {
    Ignored,
    Searched,
    Returned,
}

impl<S: Pending> Scan<S> {
    fn new(inbox: &Inbox<S>, filter: &PendingFilter, content: Content) -> Self {
        Self {
            inbox: inbox.clone(),
            filter: filter.clone(),
            content,
            page: vec::IntoIter::default(),
            last: None,
            page_size: MIN_PAGE_SIZE,
            is_last_page: false,
        }
    }

    /// Returns the next message, or `None` at the end of the scan. If a call fails or is cancelled, the next call
    /// resumes without skipping any messages.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Pending::scan_pending`] and [`Pending::find_pending`].
    pub async fn next(&mut self) -> Result<Option<PendingMessage>> {
        while let Some(mut pending) = self.next_candidate().await? {
            if self.filter.matches_text(&pending) {
                if self.content == Content::Searched {
                    pending.message.headers = Headers::new();
                    pending.message.payload = Vec::new();
                }
                return Ok(Some(pending));
            }
        }
        Ok(None)
    }

    /// Returns the next message that meets every filter condition except the text search, which the caller applies. The
    /// message includes its headers and payload unless `self.content` is `Ignored`.
    async fn next_candidate(&mut self) -> Result<Option<PendingMessage>> {
        loop {
            match self.page.as_slice().first() {
                None if self.is_last_page => return Ok(None),
                None => self.read_page().await?,
                Some(next) if next.is_whole || self.content == Content::Ignored => {
                    return Ok(self.page.next().map(|next| next.pending));
                }
                Some(large) => {
                    let whole = self.inbox.find_pending(large.pending.message.id).await?;
                    self.page.next();
                    if whole.as_ref().is_some_and(|whole| self.filter.matches_summary(whole)) {
                        return Ok(whole);
                    }
                }
            }
        }
    }

    async fn read_page(&mut self) -> Result<()> {
        let mut request = ScanPage::new(self.filter.only_state(), self.last.as_ref(), self.page_size);
        if self.content != Content::Ignored {
            request = request.whole_below(LARGE_MESSAGE_BYTES);
        }
        let mut page = self.inbox.store.scan_pending(self.inbox.group(), request).await?;
        self.is_last_page = page.len() < self.page_size as usize;
        self.page_size = next_page_size(&page);
        self.last = page.last().cloned();
        page.retain(|scanned| self.filter.matches_summary(&scanned.pending));
        self.page = page.into_iter();
        Ok(())
    }
}

/// Sizes the next page to stay near [`TEXT_BYTES_PER_PAGE`], assuming that its rows are about as large as those in
/// `page`.
fn next_page_size(page: &[Scanned]) -> u32 {
    let texts = page.iter().map(|scanned| {
        let PendingMessage { message, error, .. } = &scanned.pending;
        error.len() + message.original_id.len() + message.subject.len()
    });
    let average = texts.sum::<usize>() / page.len().max(1);
    u32::try_from(TEXT_BYTES_PER_PAGE / average.max(1))
        .map_or(MAX_PAGE_SIZE, |size| size.clamp(MIN_PAGE_SIZE, MAX_PAGE_SIZE))
}

impl<S> fmt::Debug for Scan<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Scan")
            .field("filter", &self.filter)
            .finish_non_exhaustive()
    }
}

/// # For operators: finding messages
///
/// These methods may read all of the group's pending messages, but never hold them all in memory.
impl<S: Pending> Inbox<S> {
    /// Scans the messages that match `filter`, without their headers and payloads.
    pub fn scan(&self, filter: &PendingFilter) -> Scan<S> {
        match filter.text {
            Some(_) => Scan::new(self, filter, Content::Searched),
            None => Scan::new(self, filter, Content::Ignored),
        }
    }

    /// Scans the messages that match `filter`, including their headers and payloads. See also
    /// [`PendingMessage::to_json`].
    pub fn export(&self, filter: &PendingFilter) -> Scan<S> {
        Scan::new(self, filter, Content::Returned)
    }

    /// Returns a page of pending messages like [`list_pending`](Self::list_pending), but only those that match
    /// `filter`.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Pending::list_pending`] and [`Scan::next`].
    pub async fn search(
        &self,
        filter: &PendingFilter,
        after: Option<&PendingMessage>,
        limit: u32,
    ) -> Result<Vec<PendingMessage>> {
        // Fast path: read `limit` rows, and then up to ten times as many. If enough of these rows match the filter to
        // fill the page, we avoid scanning the whole group.
        if filter.text.is_none() && limit <= MAX_PAGE_SIZE {
            for size in [limit, MAX_PAGE_SIZE.min(10 * limit)] {
                let listed = self.list_pending(filter.only_state(), after, size).await?;
                let has_more = listed.len() == size as usize;
                let matching = listed.into_iter().filter(|pending| filter.matches_summary(pending));
                let page: Vec<PendingMessage> = matching.take(limit as usize).collect();
                if page.len() == limit as usize {
                    return Ok(page);
                }
                if !has_more {
                    break;
                }
            }
        }
        // The page must be sorted by creation time and id, but a scan may use another order. We therefore scan every
        // match, and keep the `limit` matches that sort first after the cursor `after`.
        let position = |pending: &PendingMessage| (pending.created_at, pending.message.id);
        let mut scan = self.scan(filter);
        let mut page = BTreeMap::new();
        while let Some(pending) = scan.next().await? {
            if Some(position(&pending)) > after.map(position) {
                page.insert(position(&pending), pending);
            }
            if page.len() > limit as usize {
                page.pop_last();
            }
        }
        Ok(page.into_values().collect())
    }

    /// Counts the messages that match `filter`.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Scan::next`].
    pub async fn count_matching(&self, filter: &PendingFilter) -> Result<u64> {
        let mut scan = self.scan(filter);
        let mut count = 0;
        while scan.next().await?.is_some() {
            count += 1;
        }
        Ok(count)
    }
}
