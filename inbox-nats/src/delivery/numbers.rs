//! [`DeliveryNumbers`]: what the numbers of this client's deliveries say about the consumer. It does no I/O.
//!
//! The server numbers the deliveries to all clients from 1, and begins again when the consumer is created or reset.

use std::time::Duration;

use inbox_consumer::Fetched;
use tokio::time::Instant;

use super::receipt::Receipt;

/// The first checkpoints of all shards are written within this time.
const OPENING: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct DeliveryNumbers {
    /// The number of the latest delivery, or 0.
    pub(crate) last: u64,
    /// How often the numbers have gone back.
    pub(crate) setbacks: u64,
    /// The position of this client's first delivery, if that was also the consumer's first.
    pub(crate) very_first: Option<u64>,
    opening: Opening,
}

/// The deliveries from this client's first new message until another client gets one.
#[derive(Debug, Clone, Copy, Default)]
enum Opening {
    #[default]
    NotYet,
    Alone {
        from: u64,
        began: Instant,
    },
    Over,
}

impl DeliveryNumbers {
    pub(crate) fn note(&mut self, fetched: &Fetched<Receipt>) {
        let Receipt { position, delivery, .. } = fetched.receipt;
        if self.last == 0 && delivery == 1 {
            self.very_first = Some(position);
        }
        self.opening = match self.opening {
            Opening::NotYet if fetched.deliveries == 1 => Opening::Alone {
                from: position,
                began: Instant::now(),
            },
            Opening::Alone { .. } if delivery != self.last + 1 => Opening::Over,
            same => same,
        };
        self.setbacks += u64::from(delivery <= self.last);
        self.last = delivery;
    }

    /// Returns the position from which only this client has had deliveries, up to the number [`last`](Self::last). That
    /// is known only for a while after its first.
    pub(crate) fn alone_from(&self) -> Option<u64> {
        match self.opening {
            Opening::Alone { from, began } if began.elapsed() < OPENING => Some(from),
            _ => None,
        }
    }

    pub(crate) const fn end_opening(&mut self) {
        self.opening = Opening::Over;
    }
}
