//! Warns when pull requests get no response while the ack window stays full.
//!
//! A revoked permission and a slow handler on another instance can look the same, so this is not reported as an outage.

use std::time::Duration;

use async_nats::jetstream::consumer::Info;
use tokio::time::Instant;

const WARN_AFTER: Duration = Duration::from_secs(20);
const WARN_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct StallWarning {
    /// The window during the current stall, and when it was first observed.
    stall: Option<(AckWindow, Instant)>,
    warned_at: Option<Instant>,
}

/// A snapshot of the consumer's unacked messages that changes with every ack. The floor alone is not enough: an
/// out-of-order ack leaves it unchanged, but lowers `unacked` or lets a new message be delivered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct AckWindow {
    floor: u64,
    last_delivered: u64,
    unacked: usize,
}

impl StallWarning {
    /// Ends the current stall, because the server responded to a pull request.
    pub(super) fn reset(&mut self) {
        self.stall = None;
    }

    /// Records a pull request that got no response while the window was full.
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
        if since.elapsed() < WARN_AFTER || self.warned_at.is_some_and(|time| time.elapsed() < WARN_INTERVAL) {
            return;
        }
        self.warned_at = Some(Instant::now());
        let (stream, consumer, seconds) = (&info.stream_name, &info.name, since.elapsed().as_secs());
        tracing::warn!(
            stream,
            consumer,
            "pull requests get no response, and `max_ack_pending` has been reached for {seconds} s without an ack. \
             Either a slow handler holds the unacked messages, possibly on another instance, or this user may no longer \
             publish to $JS.API.CONSUMER.MSG.NEXT.{stream}.{consumer}"
        );
    }
}
