//! [`StreamEndCheck`]: notices a durable consumer that is beyond the end of its stream.
//!
//! After a power cut, nats-server 2.9 keeps a consumer's position even if the stream has lost its last messages. It
//! never delivers the new messages up to there. To checkpoints, that looks like deleted messages, because only the
//! stream's state has its true end.

use async_nats::jetstream::Context;
use async_nats::jetstream::consumer::PullConsumer;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};
use tracing::Instrument;

use crate::connection::{API_TIMEOUT, RECHECK_DELAY};
use crate::settings::streams::stream_info;

/// A server that is starting, or a stream without a leader, is asked this often.
const MAX_ATTEMPTS: u32 = 3;

/// Checks at the start, and after each sign that a server may have restarted.
#[derive(Debug, Default)]
pub(crate) struct StreamEndCheck {
    /// The number of the connection of the last check, unless a request has failed since.
    checked_on: Mutex<Option<u64>>,
}

impl StreamEndCheck {
    pub(crate) fn record_failure(&self) {
        *self.checked_on.lock() = None;
    }

    /// Notes that a request for messages has worked. The check runs in a task, because a user without its permission
    /// gets no answer.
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

/// Returns `None` if the server has not answered.
async fn check(context: &Context, consumer: &PullConsumer) -> Option<()> {
    // Ask for the consumer before the stream. Both advance, so the other order could find a healthy consumer beyond the
    // end.
    let info = timeout(API_TIMEOUT, consumer.get_info()).await.ok()?.ok()?;
    // A consumer may have been told to begin at a future position.
    if info.delivered.consumer_sequence == 0 {
        return Some(());
    }
    let delivered = info.delivered.stream_sequence;
    let last = last_position(context, &info.stream_name).await?;
    let mut is_beyond = last < delivered;
    if is_beyond && info.cluster.is_some() {
        // The consumer's server can store a message a moment before the stream's leader does.
        sleep(RECHECK_DELAY).await;
        is_beyond = last_position(context, &info.stream_name).await? < delivered;
    }
    if is_beyond {
        tracing::error!(
            stream = info.stream_name,
            consumer = info.name,
            position = last + 1,
            delivered,
            "the durable consumer is beyond the end of its stream, which has lost messages, so the server does not deliver \
             the next ones; rewind it to this position, or to the time of the server's failure if anybody has published since"
        );
    }
    Some(())
}

/// Returns `None` unless the stream's leader answers.
async fn last_position(context: &Context, stream: &str) -> Option<u64> {
    let info = stream_info(context, stream).await?;
    let has_leader = info.get("cluster").is_none_or(|cluster| cluster["leader"].is_string());
    info["state"]["last_seq"].as_u64().filter(|_| has_leader)
}
