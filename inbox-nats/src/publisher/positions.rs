//! [`ConfirmedPositions`] detects that a stream has lost confirmed messages, by noticing when it reuses their
//! sequences.

use std::collections::HashMap;
use std::time::Duration;

use async_nats::jetstream::publish::PublishAck;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Minimum interval between error logs for one stream. We cannot tell apart two streams that share a name and domain.
/// Their interleaved sequences would seem to go backward, and we would log an error for every batch.
const ERROR_INTERVAL: Duration = Duration::from_secs(60);

/// The highest sequence that each stream has confirmed, keyed by domain and stream name.
#[derive(Debug, Default)]
pub(crate) struct ConfirmedPositions(Mutex<HashMap<(String, String), Highest>>);

#[derive(Debug)]
struct Highest {
    position: u64,
    known_since: Instant,
    reported_at: Option<Instant>,
}

impl ConfirmedPositions {
    /// Records the ack of a message sent no earlier than `sent_at`, and logs an error if the stream's sequence went
    /// backward. Do not pass acks of duplicates, which carry the original message's older sequence.
    pub(crate) fn record(&self, ack: PublishAck, sent_at: Instant) {
        let now = Instant::now();
        let mut streams = self.0.lock();
        let highest = streams.entry((ack.domain, ack.stream.clone())).or_insert(Highest {
            position: 0,
            known_since: now,
            reported_at: None,
        });
        if ack.sequence <= highest.position {
            // Concurrent publishes can be confirmed in any order. A lower sequence is suspicious only if the message
            // was sent after we saw the higher one.
            if sent_at <= highest.known_since {
                return;
            }
            if highest.reported_at.is_none_or(|time| now - time >= ERROR_INTERVAL) {
                highest.reported_at = Some(now);
                tracing::error!(
                    code = "jetstream_sequence_went_back",
                    stream = ack.stream,
                    position = ack.sequence,
                    confirmed = highest.position,
                    help = "Resend the lost messages with the same ids. The outbox skips ids that it already sent, so \
                            first delete only those ids' records with `inbox forget ID --group OUTBOX_GROUP`. See \
                            docs/src/runbooks/missing-effects.md. To survive power failures, set \
                            `sync_interval: always` on the servers.",
                    "the JetStream stream lost published messages or was recreated; its sequence number fell from \
                     `confirmed` to `position`"
                );
            }
        }
        highest.position = ack.sequence;
        highest.known_since = now;
    }
}
