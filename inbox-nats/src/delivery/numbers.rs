//! [`DeliveryNumbers`] tracks the consumer sequence numbers of this client's deliveries. Does no I/O.
//!
//! The server numbers deliveries consecutively across all clients, and restarts at 1 when the consumer is created or
//! reset. A gap therefore suggests that another client got a delivery, and a lower number suggests a reset.

use std::time::Duration;

use inbox_consumer::Fetched;
use tokio::time::Instant;

use super::receipt::Receipt;

/// How long we keep reporting an [`ExclusiveRun`]. Only the first checkpoint in each database shard needs to know, and
/// it is written within this time.
const EXCLUSIVE_RUN_MAX_AGE: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct DeliveryNumbers {
    /// The consumer sequence of this client's latest delivery, or 0 if there has been none.
    pub(crate) last: u64,
    /// How many times a delivery's consumer sequence was not higher than the previous delivery's.
    pub(crate) regressions: u64,
    /// The stream sequence of the consumer's very first delivery (consumer sequence 1), if this client received it as
    /// its first message.
    pub(crate) first_ever_position: Option<u64>,
    exclusive_run: ExclusiveRun,
}

/// The period after startup during which every delivery went to this client, and none to another client of the same
/// consumer. It starts with our first message that is not a redelivery. It ends when our deliveries' consumer sequence
/// numbers stop being consecutive.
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

    /// Returns the stream sequence of our first message that was not a redelivery, if every delivery since then (up to
    /// [`last`](Self::last)) went to this client. Returns `None` once another client may have had a delivery, or after
    /// [`EXCLUSIVE_RUN_MAX_AGE`].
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
