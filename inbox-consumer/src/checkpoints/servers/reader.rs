//! [`LogReader`]: wraps the broker's log with timeouts, and classifies its errors as temporary or permanent.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use inbox_core::operators::Anchor;
use inbox_core::{Error, ErrorKind, Message, Result};
use tokio::time::timeout;

use super::failure::Failure;
use crate::broker::{Excerpt, FetchLimit, Fetched, Log, LogProgress};
use crate::engine::outage::is_fatal;

const LOG_TIMEOUT: Duration = Duration::from_secs(30);

/// The timeout for checking that the broker serves a partition. A slower broker counts as unavailable.
const PING_TIMEOUT: Duration = Duration::from_secs(2);

/// The maximum number of messages and bytes per read of the log.
const READ_LIMIT: FetchLimit = FetchLimit::new(500, 8 << 20);

pub(crate) struct LogReader {
    pub(crate) inner: Arc<dyn Log>,
    pub(crate) subscription: String,
    has_seen_progress: AtomicBool,
    has_read_messages: AtomicBool,
}

impl LogReader {
    pub(crate) fn new(inner: Arc<dyn Log>) -> Self {
        Self {
            subscription: inner.subscription(),
            inner,
            has_seen_progress: AtomicBool::new(false),
            has_read_messages: AtomicBool::new(false),
        }
    }

    pub(crate) async fn progress(&self) -> Result<Vec<LogProgress>, Failure> {
        let progress = with_log_timeout(self.inner.progress(), &self.has_seen_progress).await?;
        self.has_seen_progress.fetch_or(!progress.is_empty(), Ordering::Relaxed);
        Ok(progress)
    }

    pub(crate) async fn end(&self, partition: &str) -> Result<u64, Failure> {
        self.message_request(self.inner.end(partition)).await
    }

    /// Returns whether the broker responds for all of `partitions`. Stops at the first partition that fails, so that an
    /// outage does not cost one timeout per partition.
    pub(crate) async fn answers_for_all(&self, partitions: BTreeSet<String>) -> bool {
        for partition in &partitions {
            if timeout(PING_TIMEOUT, self.inner.answers_for(partition)).await != Ok(true) {
                return false;
            }
        }
        true
    }

    /// Returns the message at a position, ignoring the subscription's filter.
    pub(crate) async fn message_at(&self, partition: &str, position: u64) -> Result<Option<Message>, Failure> {
        self.message_request(self.inner.message_at(partition, position)).await
    }

    /// Reads the message at a position, ignoring the subscription's filter. Returns an [anchor](Anchor) for that
    /// message.
    pub(crate) async fn anchor_at(&self, partition: &str, position: u64) -> Result<Option<Anchor>, Failure> {
        let message = self.message_at(partition, position).await?;
        Ok(message.map(|message| Anchor::new(position, &message)))
    }

    pub(crate) async fn read(&self, partition: &str, positions: Range<u64>) -> Result<Excerpt, Failure> {
        let excerpt = self
            .message_request(self.inner.read(partition, positions.clone(), READ_LIMIT))
            .await?;
        if excerpt.end <= positions.start || excerpt.end > positions.end {
            let text = format!(
                "the broker ended its excerpt of {positions:?} at {}; it has a bug",
                excerpt.end
            );
            return Err(Failure::NoLog(Error::new(ErrorKind::Unsupported, text)));
        }
        Ok(excerpt)
    }

    async fn message_request<T>(&self, request: impl Future<Output = Result<T>>) -> Result<T, Failure> {
        let response = with_log_timeout(request, &self.has_read_messages).await?;
        self.has_read_messages.store(true, Ordering::Relaxed);
        Ok(response)
    }
}

pub(crate) fn excerpt_anchors(excerpt: &Excerpt) -> Vec<Anchor> {
    let anchor = |fetched: &Fetched<u64>| Anchor::new(fetched.receipt, &fetched.message);
    excerpt.messages.iter().map(anchor).collect()
}

async fn with_log_timeout<T>(
    request: impl Future<Output = Result<T>>,
    has_succeeded: &AtomicBool,
) -> Result<T, Failure> {
    let timed_out = |_| Err(Error::new(ErrorKind::Unavailable, "the broker did not answer"));
    match timeout(LOG_TIMEOUT, request).await.unwrap_or_else(timed_out) {
        Ok(response) => Ok(response),
        Err(error) if is_fatal(&error, has_succeeded.load(Ordering::Relaxed)) => Err(Failure::NoLog(error)),
        Err(error) => Err(Failure::Log(error)),
    }
}
