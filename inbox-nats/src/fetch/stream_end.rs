//! [`StreamEndCheck`] detects a durable consumer whose position is past the end of its stream.
//!
//! After a power failure, nats-server 2.9 keeps a consumer's position even if the stream has lost its newest messages.
//! For example, the consumer stays at sequence 100 while the stream goes back to 90. New messages then get the
//! sequences 91 to 100, and are never delivered.
//!
//! Only the stream info shows where the stream really ends. To the checkpoint code, which requests messages by
//! sequence, the lost messages merely look deleted.

use async_nats::jetstream::Context;
use async_nats::jetstream::consumer::PullConsumer;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};
use tracing::Instrument;

use crate::connection::{API_TIMEOUT, RECHECK_DELAY};
use crate::settings::streams::stream_info;

/// Maximum attempts per check. A server that is starting up, or a stream without a leader, may need more than one.
const MAX_ATTEMPTS: u32 = 3;

/// Checks that the consumer's position is not [past the end of its stream](self). The check runs at startup and after
/// any sign of a server restart: a reconnect or a failed request.
#[derive(Debug, Default)]
pub(crate) struct StreamEndCheck {
    /// The client's connection count when the last check started. A different count means that the client has
    /// reconnected, so a new check is due. A failed request sets this to `None`, which also makes a check due.
    checked_on: Mutex<Option<u64>>,
}

impl StreamEndCheck {
    pub(crate) fn record_failure(&self) {
        *self.checked_on.lock() = None;
    }

    /// Records a successful pull. If this is the first one since startup, a reconnect or a failure, compares the
    /// consumer's position with the end of the stream.
    ///
    /// The comparison runs in a background task, because the server never responds if the user lacks permission to read
    /// the stream info.
    pub(crate) fn record_success(&self, connection: u64, context: &Context, consumer: &PullConsumer) {
        if self.checked_on.lock().replace(connection) != Some(connection) {
            tokio::spawn(check_with_retries(context.clone(), consumer.clone()).in_current_span());
        }
    }
}

async fn check_with_retries(context: Context, consumer: PullConsumer) {
    for _ in 0..MAX_ATTEMPTS {
        if check(&context, &consumer).await.is_some() {
            tracing::debug!("compared the consumer with the end of its stream");
            return;
        }
        sleep(RECHECK_DELAY).await;
    }
}

/// Logs an error if the consumer is past the end of its stream. Returns `None` if a request failed or the stream has no
/// leader, so that the caller can retry.
async fn check(context: &Context, consumer: &PullConsumer) -> Option<()> {
    // Read the consumer's position before the stream's end. Both keep advancing, so in the opposite order a healthy
    // consumer could appear to be past the end.
    let info = timeout(API_TIMEOUT, consumer.get_info()).await.ok()?.ok()?;
    // Skip a consumer that has delivered nothing yet. It may be configured to start at a future sequence.
    if info.delivered.consumer_sequence == 0 {
        return Some(());
    }
    let delivered = info.delivered.stream_sequence;
    let last = last_position(context, &info.stream_name).await?;
    let mut is_beyond = last < delivered;
    if is_beyond && info.cluster.is_some() {
        // In a cluster, the consumer can run on a stream replica that stores a message slightly before the stream
        // leader does. The consumer then briefly appears to be past the end, so check again before reporting.
        sleep(RECHECK_DELAY).await;
        is_beyond = last_position(context, &info.stream_name).await? < delivered;
    }
    if is_beyond {
        tracing::error!(
            code = "jetstream_consumer_past_end",
            stream = info.stream_name,
            consumer = info.name,
            position = last + 1,
            delivered,
            help = "Reset the durable consumer to stream sequence `position`, or to the time of the server's failure \
                    if anything was published since. Have producers resend the lost messages with the same ids. See \
                    docs/src/runbooks/missing-effects.md.",
            "the JetStream stream lost messages, and the durable consumer is now past its end, so new messages will be \
             skipped"
        );
    }
    Some(())
}

/// Returns the stream's last sequence, or `None` if the request failed or the stream has no leader.
async fn last_position(context: &Context, stream: &str) -> Option<u64> {
    let info = stream_info(context, stream).await?;
    let has_leader = info.get("cluster").is_none_or(|cluster| cluster["leader"].is_string());
    info["state"]["last_seq"].as_u64().filter(|_| has_leader)
}
