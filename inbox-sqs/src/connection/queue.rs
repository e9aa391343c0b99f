//! [`Queue`] sends the consumer's SQS requests.

use std::collections::HashMap;
use std::time::Duration;

use aws_sdk_sqs::config::timeout::TimeoutConfig;
use aws_sdk_sqs::types::{
    BatchResultErrorEntry, DeleteMessageBatchRequestEntry, Message, MessageSystemAttributeName, QueueAttributeName,
};
use aws_sdk_sqs::{Client, Config};
use futures_util::{StreamExt, stream};
use inbox_core::uuid::Uuid;
use inbox_core::{Error, Result};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::region;
use super::retries::{self, BatchResult};
use crate::error::{Cause, Failure, REQUEST_TIMEOUT, entry_results, with_timeout};

/// The AWS limit on messages per batch request.
pub(crate) const MAX_BATCH_LEN: usize = 10;

/// Maximum number of concurrent receive requests. Each needs its own connection.
pub(crate) const MAX_CONCURRENT_RECEIVES: usize = 32;

/// Maximum number of concurrent batch requests for deletes, visibility changes or sends.
///
/// We allow more of these than receive requests, because deletes (acks) come in bursts. If deletes fall behind, the
/// consumer stops fetching.
const MAX_CONCURRENT_BATCHES: usize = 2 * MAX_CONCURRENT_RECEIVES;

/// How long a successful request counts as proof that SQS is reachable, so that `ping` need not send one. This is
/// longer than a long poll, so an idle consumer never sends pings.
const PING_AFTER_IDLE: Duration = Duration::from_secs(25);

/// The URL of a queue.
#[derive(Debug, Clone)]
pub(crate) struct QueueUrl(String);

impl QueueUrl {
    pub(crate) fn new(url: String, client: &Client) -> Result<Self> {
        let rest = url.strip_prefix("https://").or_else(|| url.strip_prefix("http://"));
        let name = rest.and_then(|rest| rest.rsplit_once('/')).map(|(_, name)| name);
        if name.is_some_and(is_valid_name) {
            if let Some(region) = region::from_url(&url) {
                region::require_same(&url, &region, client.config().region())?;
            }
            return Ok(Self(url));
        }
        let why = "it must look like https://sqs.REGION.amazonaws.com/ACCOUNT/NAME";
        Err(Error::invalid("queue URL", &url, why))
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }

    pub(crate) fn name(&self) -> &str {
        self.0.rsplit('/').next().unwrap_or_default()
    }
}

/// Returns whether `name` is a valid queue or topic name.
pub(crate) fn is_valid_name(name: &str) -> bool {
    let stem = name.strip_suffix(".fifo").unwrap_or(name);
    !stem.is_empty()
        && stem
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
}

/// Returns whether a queue or topic is FIFO. AWS requires the `.fifo` suffix for those and forbids it for others, so we
/// need no request or permission to find out.
pub(crate) fn is_fifo(name: &str) -> bool {
    name.strip_suffix(".fifo").is_some()
}

pub(crate) struct Queue {
    pub(crate) client: Client,
    pub(crate) url: QueueUrl,
    /// When the latest request completed, or `None` if it failed.
    succeeded_at: Mutex<Option<Instant>>,
    /// The receipt handle of a message that we failed to delete. `ping` retries this delete to detect recovery.
    ///
    /// Set only if the latest batch of deletes failed as a whole, for a reason unrelated to its messages, such as a
    /// timeout or a missing permission.
    failed_delete: Mutex<Option<String>>,
}

impl Queue {
    pub(crate) const fn new(client: Client, url: QueueUrl) -> Self {
        Self {
            client,
            url,
            succeeded_at: Mutex::new(None),
            failed_delete: Mutex::new(None),
        }
    }

    pub(crate) fn name(&self) -> &str {
        self.url.name()
    }

    /// Receives up to `count` messages, waiting up to `wait` for them. `visibility` is their visibility timeout.
    pub(crate) async fn receive(&self, count: usize, wait: Duration, visibility: Duration) -> Result<Vec<Message>> {
        // Disable the client's timeouts for this request, because they may be shorter than a long poll.
        let no_limits = TimeoutConfig::builder()
            .disable_read_timeout()
            .disable_operation_attempt_timeout()
            .disable_operation_timeout();
        // If a response is lost, a FIFO queue considers its messages delivered, and blocks their message groups until
        // the visibility timeout expires. An attempt id avoids that: the SDK's retry gets the same messages again.
        let attempt = is_fifo(self.name()).then(|| Uuid::new_v4().to_string());
        let request = (self.client.receive_message())
            .queue_url(self.url.as_str())
            .max_number_of_messages(count.try_into().unwrap_or(1))
            .wait_time_seconds(seconds(wait))
            .visibility_timeout(seconds(visibility))
            .set_receive_request_attempt_id(attempt)
            .message_attribute_names("All")
            .message_system_attribute_names(MessageSystemAttributeName::All)
            .customize()
            .config_override(Config::builder().timeout_config(no_limits.build()));
        match self.track(with_timeout(wait + REQUEST_TIMEOUT, request.send()).await) {
            Ok(received) => Ok(received.messages.unwrap_or_default()),
            Err(failure) => Err(self.to_error("receive from", "sqs:ReceiveMessage", failure)),
        }
    }

    /// Deletes messages in batches, and returns one result per receipt handle.
    pub(crate) async fn delete(&self, handles: &[&str]) -> Vec<Result<()>> {
        let batches = handles.chunks(MAX_BATCH_LEN).map(|batch| {
            let fail = |failure| self.to_error("delete a message from", "sqs:DeleteMessage", failure);
            per_entry_results(batch.len(), self.delete_and_track(batch), fail)
        });
        in_parallel(batches.collect()).await
    }

    async fn delete_and_track(&self, handles: &[&str]) -> BatchResult {
        let response = retries::batch(handles, |handles| self.delete_batch(handles)).await;
        let is_queue_failure = match &response {
            Ok(results) => results
                .iter()
                .all(|result| matches!(result, Err(failure) if failure.cause == Cause::Permission)),
            Err(failure) => !matches!(failure.cause, Cause::Receipt | Cause::Content),
        };
        *self.failed_delete.lock() = handles
            .first()
            .filter(|_| is_queue_failure)
            .map(|handle| (*handle).into());
        response
    }

    async fn delete_batch(&self, handles: Vec<&str>) -> BatchResult {
        let mut request = self.client.delete_message_batch().queue_url(self.url.as_str());
        for (position, handle) in handles.iter().enumerate() {
            let entry = DeleteMessageBatchRequestEntry::builder()
                .id(position.to_string())
                .receipt_handle(*handle);
            request = request.entries(entry.build().map_err(Failure::other)?);
        }
        let deleted = self.track(with_timeout(REQUEST_TIMEOUT, request.send()).await)?;
        let successful = deleted.successful.iter().map(|entry| &*entry.id);
        Ok(entry_results(handles.len(), successful, failures(&deleted.failed)))
    }

    /// Returns the queue's attributes, or `None` if the client lacks permission to read them.
    pub(crate) async fn settings(&self) -> Result<Option<HashMap<QueueAttributeName, String>>> {
        // Request `All` instead of specific attributes, because a standard queue rejects the names of FIFO-only
        // attributes.
        let request = (self.client.get_queue_attributes())
            .queue_url(self.url.as_str())
            .attribute_names(QueueAttributeName::All);
        let send = || async {
            match with_timeout(REQUEST_TIMEOUT, request.clone().send()).await {
                Ok(response) => Ok(Some(response.attributes.unwrap_or_default())),
                Err(failure) if failure.cause == Cause::Permission => Ok(None),
                Err(failure) => Err(failure),
            }
        };
        self.track(retries::hedged(send, Result::is_ok).await)
            .map_err(|failure| self.to_error("reach", "sqs:GetQueueAttributes", failure))
    }

    /// Checks that SQS is reachable. AWS bills every request, so we send one only if no other has succeeded recently.
    ///
    /// The check also fails while deletes (acks) are failing, because the queue then makes no progress. In that case,
    /// each call retries one failed delete. We could otherwise miss the recovery, because the consumer may have nothing
    /// else to delete.
    pub(crate) async fn ping(&self) -> Result<()> {
        let failed_delete = self.failed_delete.lock().clone();
        if let Some(handle) = failed_delete {
            let results = self.delete(&[&handle]).await;
            if self.failed_delete.lock().is_some() {
                return results.into_iter().collect();
            }
        }
        if self
            .succeeded_at
            .lock()
            .is_some_and(|at| at.elapsed() < PING_AFTER_IDLE)
        {
            return Ok(());
        }
        self.settings().await.map(drop)
    }

    /// Records whether a request succeeded, for [`ping`](Self::ping), and passes its result through.
    pub(crate) fn track<T>(&self, response: Result<T, Failure>) -> Result<T, Failure> {
        *self.succeeded_at.lock() = response.is_ok().then(Instant::now);
        response
    }

    pub(crate) fn to_error(&self, action: &str, permission: &str, failure: Failure) -> Error {
        failure.into_consumer_error(&format!("{action} the queue {}", self.name()), permission)
    }
}

/// Converts a duration to whole seconds, rounding up.
pub(crate) fn seconds(time: Duration) -> i32 {
    time.as_nanos().div_ceil(1_000_000_000).try_into().unwrap_or(i32::MAX)
}

pub(crate) fn failures(failed: &[BatchResultErrorEntry]) -> impl Iterator<Item = (&str, Failure)> {
    (failed.iter()).map(|entry| (entry.id(), Failure::from_code(entry.code(), entry.message())))
}

/// Awaits a batch request and returns one result per entry. If the whole request failed, every entry gets that error.
pub(crate) async fn per_entry_results(
    count: usize,
    request: impl Future<Output = BatchResult>,
    fail: impl Fn(Failure) -> Error,
) -> Vec<Result<()>> {
    match request.await {
        Ok(results) => results.into_iter().map(|result| result.map_err(&fail)).collect(),
        Err(failure) => vec![Err(fail(failure)); count],
    }
}

/// Runs batch requests concurrently, and concatenates their results in order.
pub(crate) async fn in_parallel(batches: Vec<impl Future<Output = Vec<Result<()>>>>) -> Vec<Result<()>> {
    stream::iter(batches).buffered(MAX_CONCURRENT_BATCHES).concat().await
}
