//! [`SettingsCheck`] rejects or warns about queue settings that can lose messages.

use std::collections::HashMap;
use std::time::Duration;

use aws_sdk_sqs::types::QueueAttributeName;
use humantime::format_duration;
use inbox_consumer::broker::MIN_DELIVERY_LIMIT;
use inbox_core::{Error, ErrorKind, Result};
use parking_lot::Mutex;
use serde_json::Value;
use tokio::time::Instant;

use crate::connection::queue::Queue;

/// We warn if the queue's retention period is below this, the SQS default. A shorter period may not outlast a weekend
/// outage.
const MIN_RETENTION: Duration = Duration::from_hours(4 * 24);

/// We warn if the redrive policy's `maxReceiveCount` is below this. After that many receives, SQS moves a message to
/// its dead-letter queue. Restarts, crashes and lost responses all cause extra receives, so a low limit can move a
/// message that never reached a handler.
const MIN_RECEIVE_COUNT: u64 = 100;

/// Delay before retrying a failed request for the queue's settings.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(crate) struct SettingsCheck(Mutex<Progress>);

#[derive(Default, Clone, Copy)]
enum Progress {
    #[default]
    Due,
    FailedAt(Instant),
    Done,
}

impl SettingsCheck {
    /// Checks the queue's settings and logs any warnings, unless that has already been done. Fails only if the queue is
    /// unsuitable. If the settings cannot be read, the consumer continues, and a later call retries.
    pub(crate) async fn run_once(&self, queue: &Queue) -> Result<()> {
        match *self.0.lock() {
            Progress::Done => return Ok(()),
            Progress::FailedAt(time) if time.elapsed() < RETRY_INTERVAL => return Ok(()),
            Progress::Due | Progress::FailedAt(_) => {}
        }
        let settings = match queue.settings().await {
            Ok(settings) => settings,
            Err(error) => {
                tracing::debug!(%error, "cannot read the queue's settings yet");
                *self.0.lock() = Progress::FailedAt(Instant::now());
                return Ok(());
            }
        };
        if let Some(settings) = settings {
            check_redrive(queue.name(), &settings)?;
            warn_about(queue.name(), &settings);
        } else {
            tracing::warn!(
                code = "sqs_settings_unchecked",
                queue = queue.name(),
                help = "This is a precaution. Either allow sqs:GetQueueAttributes and restart, or check in the AWS \
                        console that MessageRetentionPeriod is 14 days, that maxReceiveCount is 1000 or unset, and \
                        that ContentBasedDeduplication is off.",
                "no permission to read the SQS queue's settings, so settings that lose messages would go unnoticed"
            );
        }
        *self.0.lock() = Progress::Done;
        Ok(())
    }
}

fn check_redrive(queue: &str, settings: &HashMap<QueueAttributeName, String>) -> Result<()> {
    let policy = settings.get(&QueueAttributeName::RedrivePolicy);
    match policy.and_then(|policy| max_receive_count(policy)) {
        Some(receives) if receives < MIN_DELIVERY_LIMIT.into() => Err(Error::new(
            ErrorKind::Broker,
            format!(
                "the SQS queue {queue} moves a message to its dead-letter queue after {receives} receives, so \
                 restarts and crashes would remove messages that never ran; remove the redrive policy, or raise its \
                 `maxReceiveCount` to 1000, or at least to {MIN_DELIVERY_LIMIT}"
            ),
        )),
        _ => Ok(()),
    }
}

fn warn_about(queue: &str, settings: &HashMap<QueueAttributeName, String>) {
    let get = |name| settings.get(&name).map(String::as_str);
    let retention = get(QueueAttributeName::MessageRetentionPeriod).and_then(|seconds| seconds.parse().ok());
    if let Some(retention) = retention
        .map(Duration::from_secs)
        .filter(|period| *period < MIN_RETENTION)
    {
        tracing::warn!(
            code = "sqs_short_retention",
            queue, retention = %format_duration(retention),
            help = "Raise the queue's MessageRetentionPeriod to 14 days.",
            "the SQS queue has a short retention period, so a long outage would delete unprocessed messages"
        );
    }
    let receives = get(QueueAttributeName::RedrivePolicy).and_then(max_receive_count);
    if let Some(receives) = receives.filter(|receives| *receives < MIN_RECEIVE_COUNT) {
        tracing::warn!(
            code = "sqs_low_max_receive_count",
            queue,
            max_receive_count = receives,
            help = "Raise maxReceiveCount to 1000, or remove the redrive policy, because the inbox keeps dead letters \
                    itself.",
            "the SQS queue's `maxReceiveCount` is low, so SQS can move messages to its dead-letter queue before they \
             ever run"
        );
    }
    if get(QueueAttributeName::ContentBasedDeduplication) == Some("true") {
        tracing::warn!(
            code = "sqs_content_deduplication",
            queue,
            help = "First have all producers set MessageDeduplicationId, or SQS will reject their messages. Then turn \
                    ContentBasedDeduplication off.",
            "the SQS queue drops messages whose body repeats within five minutes, even if their ids differ"
        );
    }
}

/// Extracts `maxReceiveCount` from a redrive policy, where it can be a JSON number or a string.
fn max_receive_count(policy: &str) -> Option<u64> {
    let policy: Value = serde_json::from_str(policy).ok()?;
    let count = policy.get("maxReceiveCount")?;
    count.as_u64().or_else(|| count.as_str()?.parse().ok())
}
