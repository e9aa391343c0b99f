//! [`SettingsCheck`]: names the settings of a queue that lose messages.

use std::collections::HashMap;
use std::time::Duration;

use aws_sdk_sqs::types::QueueAttributeName;
use humantime::format_duration;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::time::Instant;

use crate::connection::queue::Queue;

/// The default of SQS. A shorter retention may not outlast an outage over a weekend.
const MIN_RETENTION: Duration = Duration::from_hours(4 * 24);

/// Restarts, crashes and lost answers all count as receives, also of messages that never ran.
const MIN_RECEIVE_COUNT: u64 = 100;

/// The time between two tries, if SQS does not answer.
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
    /// Logs the warnings, unless it has done so. A failure must not keep the consumer from working.
    pub(crate) async fn run_once(&self, queue: &Queue) {
        match *self.0.lock() {
            Progress::Done => return,
            Progress::FailedAt(time) if time.elapsed() < RETRY_INTERVAL => return,
            Progress::Due | Progress::FailedAt(_) => {}
        }
        let warnings = match queue.settings().await {
            Ok(Some(settings)) => warnings(&settings),
            Ok(None) => vec![
                "cannot check whether the queue's settings lose messages; allow sqs:GetQueueAttributes, or check \
                 MessageRetentionPeriod, maxReceiveCount and ContentBasedDeduplication yourself"
                    .into(),
            ],
            Err(error) => {
                tracing::debug!(%error, "cannot read the queue's settings yet");
                *self.0.lock() = Progress::FailedAt(Instant::now());
                return;
            }
        };
        *self.0.lock() = Progress::Done;
        for warning in warnings {
            tracing::warn!(queue = queue.name(), "{warning}");
        }
    }
}

fn warnings(settings: &HashMap<QueueAttributeName, String>) -> Vec<String> {
    let get = |name| settings.get(&name).map(String::as_str);
    let mut warnings = Vec::new();
    let retention = get(QueueAttributeName::MessageRetentionPeriod).and_then(|seconds| seconds.parse().ok());
    if let Some(retention) = retention
        .map(Duration::from_secs)
        .filter(|period| *period < MIN_RETENTION)
    {
        warnings.push(format!(
            "the queue deletes messages after {}, even if they were not processed; raise its MessageRetentionPeriod to \
             14 days",
            format_duration(retention)
        ));
    }
    let receives = get(QueueAttributeName::RedrivePolicy).and_then(max_receive_count);
    if let Some(receives) = receives.filter(|receives| *receives < MIN_RECEIVE_COUNT) {
        warnings.push(format!(
            "the queue moves a message away after {receives} receives, even if it never ran; raise maxReceiveCount to \
             1000 or remove the redrive policy, because the inbox keeps dead letters itself"
        ));
    }
    if get(QueueAttributeName::ContentBasedDeduplication) == Some("true") {
        warnings.push(
            "the queue drops a message whose body equals that of another one within five minutes, even if their ids \
             differ; turn ContentBasedDeduplication off, and let producers set MessageDeduplicationId"
                .into(),
        );
    }
    warnings
}

/// The count can be a number or a text.
fn max_receive_count(policy: &str) -> Option<u64> {
    let policy: Value = serde_json::from_str(policy).ok()?;
    let count = policy.get("maxReceiveCount")?;
    count.as_u64().or_else(|| count.as_str()?.parse().ok())
}
