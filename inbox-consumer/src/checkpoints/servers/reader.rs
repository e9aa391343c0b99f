//! [`Reader`]: the broker's log, with time limits.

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
use crate::engine::outage::ends_run;

const LOG_TIMEOUT: Duration = Duration::from_secs(30);

/// A broker that takes longer to say that it is there counts as absent.
const ANSWER_TIME: Duration = Duration::from_secs(2);

/// How much of a log is read at a time.
const CHUNK: FetchLimit = FetchLimit::new(500, 8 << 20);

pub(crate) struct Reader {
    pub(crate) log: Arc<dyn Log>,
    pub(crate) subscription: String,
    has_reported: AtomicBool,
    has_read: AtomicBool,
}

impl Reader {
    pub(crate) fn new(log: Arc<dyn Log>) -> Self {
        Self {
            subscription: log.subscription(),
            log,
            has_reported: AtomicBool::new(false),
            has_read: AtomicBool::new(false),
        }
    }

    pub(crate) async fn progress(&self) -> Result<Vec<LogProgress>, Failure> {
        let progress = ask(self.log.progress(), &self.has_reported).await?;
        self.has_reported.fetch_or(!progress.is_empty(), Ordering::Relaxed);
        Ok(progress)
    }

    pub(crate) async fn end(&self, partition: &str) -> Result<u64, Failure> {
        self.ask_of_messages(self.log.end(partition)).await
    }

    /// Stops at the first partition for which the broker does not answer, because each can take long.
    pub(crate) async fn answers_for_all(&self, partitions: BTreeSet<String>) -> bool {
        for partition in &partitions {
            if timeout(ANSWER_TIME, self.log.answers_for(partition)).await != Ok(true) {
                return false;
            }
        }
        true
    }

    /// Returns the message at a position, whatever the filter.
    pub(crate) async fn message_at(&self, partition: &str, position: u64) -> Result<Option<Message>, Failure> {
        self.ask_of_messages(self.log.message_at(partition, position)).await
    }

    /// Describes the message at a position, whatever the filter.
    pub(crate) async fn anchor_at(&self, partition: &str, position: u64) -> Result<Option<Anchor>, Failure> {
        let message = self.message_at(partition, position).await?;
        Ok(message.map(|message| Anchor::new(position, &message)))
    }

    pub(crate) async fn read(&self, partition: &str, positions: Range<u64>) -> Result<Excerpt, Failure> {
        let excerpt = self
            .ask_of_messages(self.log.read(partition, positions.clone(), CHUNK))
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

    async fn ask_of_messages<T>(&self, request: impl Future<Output = Result<T>>) -> Result<T, Failure> {
        let answer = ask(request, &self.has_read).await?;
        self.has_read.store(true, Ordering::Relaxed);
        Ok(answer)
    }
}

pub(crate) fn anchors(excerpt: &Excerpt) -> Vec<Anchor> {
    let anchor = |fetched: &Fetched<u64>| Anchor::new(fetched.receipt, &fetched.message);
    excerpt.messages.iter().map(anchor).collect()
}

async fn ask<T>(request: impl Future<Output = Result<T>>, has_worked: &AtomicBool) -> Result<T, Failure> {
    let silent = |_| Err(Error::new(ErrorKind::Unavailable, "the broker did not answer"));
    match timeout(LOG_TIMEOUT, request).await.unwrap_or_else(silent) {
        Ok(answer) => Ok(answer),
        Err(error) if ends_run(&error, has_worked.load(Ordering::Relaxed)) => Err(Failure::NoLog(error)),
        Err(error) => Err(Failure::Log(error)),
    }
}
