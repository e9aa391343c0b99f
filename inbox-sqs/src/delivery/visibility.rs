//! [`VisibilityBatcher`] combines individual visibility extensions and nacks into batch requests.

use std::mem;
use std::sync::Arc;
use std::time::Duration;

use aws_sdk_sqs::types::ChangeMessageVisibilityBatchRequestEntry;
use inbox_core::store::internal::LogThrottle;
use inbox_core::{Error, ErrorKind, Result};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::sleep;

use super::receipt::Receipt;
use crate::connection::queue::{MAX_BATCH_LEN, Queue, failures, in_parallel, per_entry_results, seconds};
use crate::connection::retries::{self, BatchResult};
use crate::error::{Failure, REQUEST_TIMEOUT, entry_results, with_timeout};

/// How long a visibility change waits for others to join its batch. A short wait is enough, because the consumer
/// requests its changes all at once.
const BATCH_WAIT: Duration = Duration::from_millis(2);

/// Minimum interval between repetitions of the same warning.
const WARNING_INTERVAL: Duration = Duration::from_mins(10);

type Change = ((Receipt, Duration), oneshot::Sender<Result<()>>);

pub(crate) struct VisibilityBatcher {
    queue: Arc<Queue>,
    waiting: Arc<Mutex<Vec<Change>>>,
    denied: LogThrottle,
    limit_reached: LogThrottle,
}

impl VisibilityBatcher {
    pub(crate) fn new(queue: Arc<Queue>) -> Self {
        Self {
            queue,
            waiting: Arc::default(),
            denied: LogThrottle::default(),
            limit_reached: LogThrottle::default(),
        }
    }

    /// Sets a message's visibility timeout to `time` from now. The request is sent even if the future is dropped.
    pub(crate) async fn change(&self, receipt: &Receipt, time: Duration) -> Result<()> {
        let (sender, result) = oneshot::channel();
        let is_first = {
            let mut waiting = self.waiting.lock();
            waiting.push(((receipt.clone(), time), sender));
            waiting.len() == 1
        };
        if is_first {
            tokio::spawn(send(Arc::clone(&self.queue), Arc::clone(&self.waiting)));
        }
        let cancelled = |_| Err(Error::new(ErrorKind::Unavailable, "the request to SQS was cancelled"));
        result.await.unwrap_or_else(cancelled)
    }

    /// Extends a message's visibility timeout to `time` from now. Logs a warning if access is denied, or if the message
    /// has reached SQS's 12-hour visibility limit. We warn here because the consumer does not report failed extensions.
    pub(crate) async fn extend(&self, receipt: &Receipt, time: Duration) -> Result<()> {
        let queue = self.queue.name();
        if receipt.remaining_visibility().is_zero() {
            let text = "a message has waited for 12 hours, and SQS hides none for longer; it will deliver it again, which \
                        counts as a receive";
            if self.limit_reached.allows(WARNING_INTERVAL) {
                tracing::warn!(
                    code = "sqs_visibility_limit_reached",
                    queue,
                    help = "Run `inbox stats` to see if the group is paused, and `inbox check` for a database outage. \
                            Resume or fix it before the queue's retention period deletes messages. Each redelivery \
                            counts toward `maxReceiveCount`, after which SQS moves the message to its own dead-letter \
                            queue.",
                    "a message reached SQS's 12-hour visibility limit; SQS will redeliver it, and it is deduplicated \
                     as usual"
                );
            }
            return Err(Error::new(ErrorKind::Unavailable, text));
        }
        self.change(receipt, time).await.inspect_err(|error| {
            if error.kind() == ErrorKind::Denied && self.denied.allows(WARNING_INTERVAL) {
                let error = format!("{error:#}");
                tracing::warn!(
                    code = "sqs_visibility_denied",
                    queue,
                    error,
                    help = "Grant `sqs:ChangeMessageVisibility` on the queue, or renew the credentials if `error` says \
                            that they expired. Each redelivery counts toward `maxReceiveCount`, after which SQS moves \
                            the message to its own dead-letter queue.",
                    "SQS denied a request to extend visibility timeouts; messages will be redelivered, and are \
                     deduplicated as usual"
                );
            }
        })
    }
}

impl Queue {
    /// Sets each message's visibility timeout to the given duration from now, clamped to what SQS still allows. Returns
    /// one result per message.
    pub(crate) async fn set_visibility(&self, changes: &[(Receipt, Duration)]) -> Vec<Result<()>> {
        let batches = changes.chunks(MAX_BATCH_LEN).map(|batch| {
            let action = "change the visibility of a message in";
            let fail = |failure| self.to_error(action, "sqs:ChangeMessageVisibility", failure);
            let request = retries::batch(batch, |changes| self.set_visibility_batch(changes));
            per_entry_results(batch.len(), request, fail)
        });
        in_parallel(batches.collect()).await
    }

    async fn set_visibility_batch(&self, changes: Vec<(Receipt, Duration)>) -> BatchResult {
        let mut request = (self.client.change_message_visibility_batch()).queue_url(self.url.as_str());
        for (position, (receipt, time)) in changes.iter().enumerate() {
            let entry = ChangeMessageVisibilityBatchRequestEntry::builder()
                .id(position.to_string())
                .receipt_handle(receipt.handle())
                .visibility_timeout(seconds(receipt.remaining_visibility().min(*time)));
            request = request.entries(entry.build().map_err(Failure::other)?);
        }
        let hidden = self.track(with_timeout(REQUEST_TIMEOUT, request.send()).await)?;
        let successful = hidden.successful.iter().map(|entry| &*entry.id);
        Ok(entry_results(changes.len(), successful, failures(&hidden.failed)))
    }
}

async fn send(queue: Arc<Queue>, waiting: Arc<Mutex<Vec<Change>>>) {
    sleep(BATCH_WAIT).await;
    let (changes, senders): (Vec<_>, Vec<_>) = mem::take(&mut *waiting.lock()).into_iter().unzip();
    for (sender, result) in senders.into_iter().zip(queue.set_visibility(&changes).await) {
        let _ = sender.send(result);
    }
}
