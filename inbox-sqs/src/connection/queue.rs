//! [`Queue`]: the requests of a consumer to SQS.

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

/// The most messages in one request.
pub(crate) const MAX_BATCH_LEN: usize = 10;

/// The most receives at a time. Each needs a connection.
pub(crate) const MAX_CONCURRENT_RECEIVES: usize = 32;

/// The most requests of another kind at a time. Deletes come in bursts, and the consumer stops fetching if they fall
/// behind.
const MAX_CONCURRENT_BATCHES: usize = 2 * MAX_CONCURRENT_RECEIVES;

/// For this long, an answer shows that SQS can be reached. It is above the longest poll, so an idle consumer sends no
/// pings.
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

/// Returns whether a queue or topic can have this name.
pub(crate) fn is_valid_name(name: &str) -> bool {
    let stem = name.strip_suffix(".fifo").unwrap_or(name);
    !stem.is_empty()
        && stem
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
}

/// AWS requires this ending of FIFO queues and topics, and forbids it for others. So this needs no permission.
pub(crate) fn is_fifo(name: &str) -> bool {
    name.strip_suffix(".fifo").is_some()
}

pub(crate) struct Queue {
    pub(crate) client: Client,
    pub(crate) url: QueueUrl,
    /// When the latest request ended, if it worked.
    succeeded_at: Mutex<Option<Instant>>,
    /// A handle from the latest delete, if SQS has refused or missed that whole request.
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

    /// Waits up to `wait` for at most `count` messages, and hides them for `visibility`.
    pub(crate) async fn receive(&self, count: usize, wait: Duration, visibility: Duration) -> Result<Vec<Message>> {
        // The client's own limits may be shorter than a long poll.
        let no_limits = TimeoutConfig::builder()
            .disable_read_timeout()
            .disable_operation_attempt_timeout()
            .disable_operation_timeout();
        // If an answer is lost, the SDK's retry then gets the same messages. Otherwise, their groups would wait.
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

    /// Returns one result per handle of a receipt.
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

    /// Returns the queue's settings, or `None` if the client may not read them.
    pub(crate) async fn settings(&self) -> Result<Option<HashMap<QueueAttributeName, String>>> {
        // Ask for all settings, because a standard queue refuses the names of a FIFO queue's settings.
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

    /// Sends a request only if no other one has worked lately, because each costs money.
    ///
    /// Fails while deletes do, because the queue then makes no progress. It repeats one itself, since no other may
    /// come.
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

    pub(crate) fn track<T>(&self, response: Result<T, Failure>) -> Result<T, Failure> {
        *self.succeeded_at.lock() = response.is_ok().then(Instant::now);
        response
    }

    pub(crate) fn to_error(&self, action: &str, permission: &str, failure: Failure) -> Error {
        failure.into_error(&format!("{action} the queue {}", self.name()), permission)
    }
}

/// Converts a time to whole seconds, rounded up.
pub(crate) fn seconds(time: Duration) -> i32 {
    time.as_nanos().div_ceil(1_000_000_000).try_into().unwrap_or(i32::MAX)
}

pub(crate) fn failures(failed: &[BatchResultErrorEntry]) -> impl Iterator<Item = (&str, Failure)> {
    (failed.iter()).map(|entry| (entry.id(), Failure::from_code(entry.code(), entry.message())))
}

/// Gives each entry of a batch its own result, or that of the request if it has failed as a whole.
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

/// Runs batches, and returns their results in order.
pub(crate) async fn in_parallel(batches: Vec<impl Future<Output = Vec<Result<()>>>>) -> Vec<Result<()>> {
    stream::iter(batches).buffered(MAX_CONCURRENT_BATCHES).concat().await
}
