//! [`ConfirmedPositions`]: notices a stream that has lost confirmed messages, because it uses their positions again.

use std::collections::HashMap;
use std::time::Duration;

use async_nats::jetstream::publish::PublishAck;
use parking_lot::Mutex;
use tokio::time::Instant;

/// The shortest time between two errors of one stream. Two streams with the same name and domain would cause one in
/// each batch.
const ERROR_INTERVAL: Duration = Duration::from_secs(60);

/// The highest position that each stream has confirmed, by its domain and name.
#[derive(Debug, Default)]
pub(crate) struct ConfirmedPositions(Mutex<HashMap<(String, String), Highest>>);

#[derive(Debug)]
struct Highest {
    position: u64,
    known_since: Instant,
    reported_at: Option<Instant>,
}

impl ConfirmedPositions {
    /// Notes that a message was stored, which was sent at this time or later. A duplicate has the position of its first
    /// copy, so it must not be noted.
    pub(crate) fn record(&self, ack: PublishAck, sent_at: Instant) {
        let now = Instant::now();
        let mut streams = self.0.lock();
        let highest = streams.entry((ack.domain, ack.stream.clone())).or_insert(Highest {
            position: 0,
            known_since: now,
            reported_at: None,
        });
        if ack.sequence <= highest.position {
            // Messages that are under way together are confirmed in any order.
            if sent_at <= highest.known_since {
                return;
            }
            if highest.reported_at.is_none_or(|time| now - time >= ERROR_INTERVAL) {
                highest.reported_at = Some(now);
                tracing::error!(
                    stream = ack.stream,
                    position = ack.sequence,
                    confirmed = highest.position,
                    "the stream's sequence has gone back, so it has lost confirmed messages, or was created again; run \
                     `inbox forget` for them in the outbox's group, and send them again with the same ids. Against power \
                     cuts, give the servers `sync_interval: always`"
                );
            }
        }
        highest.position = ack.sequence;
        highest.known_since = now;
    }
}
