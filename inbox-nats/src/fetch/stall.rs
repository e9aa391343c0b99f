//! Warns about a *stall*: pull requests get no response, the consumer has `max_ack_pending` unacked messages, and none
//! of them gets acked.
//!
//! The cause may be a revoked permission, or just a slow handler on another instance. We cannot tell which, so we log a
//! warning instead of returning an error.

use std::time::Duration;

use async_nats::jetstream::consumer::Info;
use inbox_core::store::internal::LogThrottle;
use tokio::time::Instant;

const WARN_AFTER: Duration = Duration::from_secs(20);
const WARN_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct StallWarning {
    /// Set while pull requests get no response. Holds the state of the unacked messages, and the time since which that
    /// state has not changed.
    stall: Option<(AckWindow, Instant)>,
    warnings: LogThrottle,
}

/// A snapshot of the consumer's unacked messages. We compare two snapshots to see whether any message was acked.
///
/// `floor` is the sequence up to which every message is acked, so an out-of-order ack does not change it. Such an ack
/// either lowers `unacked`, or makes room for a new delivery, which raises `last_delivered`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct AckWindow {
    floor: u64,
    last_delivered: u64,
    unacked: usize,
}

impl StallWarning {
    /// Resets the timer for the warning. Call this when the server responds to a pull request.
    pub(super) fn reset(&mut self) {
        self.stall = None;
    }

    /// Records a pull request that got no response while the consumer had `max_ack_pending` unacked messages. Logs a
    /// warning once this has lasted for [`WARN_AFTER`] without an ack.
    pub(super) fn record_silence(&mut self, info: &Info) {
        let window = AckWindow {
            floor: info.ack_floor.stream_sequence,
            last_delivered: info.delivered.stream_sequence,
            unacked: info.num_ack_pending,
        };
        let since = match self.stall {
            Some((previous, since)) if previous == window => since,
            _ => Instant::now(),
        };
        self.stall = Some((window, since));
        if since.elapsed() < WARN_AFTER || !self.warnings.allows(WARN_INTERVAL) {
            return;
        }
        let (stream, consumer, seconds) = (&info.stream_name, &info.name, since.elapsed().as_secs());
        tracing::warn!(
            code = "jetstream_pull_stalled",
            stream,
            consumer,
            seconds,
            help = format!(
                "Look for a slow handler that holds the unacked messages, on any instance. If there is none, check \
                 that this NATS user may publish to $JS.API.CONSUMER.MSG.NEXT.{stream}.{consumer}"
            ),
            "JetStream is not responding to pull requests, and `max_ack_pending` is reached; messages are delayed"
        );
    }
}
