//! [`DeliveryNumbers`]: what the numbers of this client's deliveries say about the consumer. It does no I/O.
//!
//! The server numbers the deliveries to all clients from 1, and begins again when the consumer is created or reset.

use std::time::Duration;

use inbox_consumer::Fetched;
use tokio::time::Instant;

use super::receipt::Receipt;

/// The first checkpoints of all shards are written within this time.
const EXCLUSIVE_RUN_MAX_AGE: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct DeliveryNumbers {
    /// The number of the latest delivery, or 0.
    pub(crate) last: u64,
    /// How often the numbers have gone back.
    pub(crate) regressions: u64,
    /// The position of this client's first delivery, if that was also the consumer's first.
    pub(crate) first_ever_position: Option<u64>,
    exclusive_run: ExclusiveRun,
}

/// The deliveries from this client's first new message until another client gets one.
#[derive(Debug, Clone, Copy, Default)]
enum ExclusiveRun {
    #[default]
    NotStarted,
    Active {
        from: u64,
        began: Instant,
    },
    Ended,
}

impl DeliveryNumbers {
    pub(crate) fn record(&mut self, fetched: &Fetched<Receipt>) {
        let Receipt { position, delivery, .. } = fetched.receipt;
        if self.last == 0 && delivery == 1 {
            self.first_ever_position = Some(position);
        }
        self.exclusive_run = match self.exclusive_run {
            ExclusiveRun::NotStarted if fetched.deliveries == 1 => ExclusiveRun::Active {
                from: position,
                began: Instant::now(),
            },
            ExclusiveRun::Active { .. } if delivery != self.last + 1 => ExclusiveRun::Ended,
            same => same,
        };
        self.regressions += u64::from(delivery <= self.last);
        self.last = delivery;
    }

    /// Returns the position from which only this client has had deliveries, up to the number [`last`](Self::last). That
    /// is known only for a while after its first.
    pub(crate) fn exclusive_from(&self) -> Option<u64> {
        match self.exclusive_run {
            ExclusiveRun::Active { from, began } if began.elapsed() < EXCLUSIVE_RUN_MAX_AGE => Some(from),
            _ => None,
        }
    }

    pub(crate) const fn end_exclusive_run(&mut self) {
        self.exclusive_run = ExclusiveRun::Ended;
    }
}
