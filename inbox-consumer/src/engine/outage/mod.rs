//! Outages: [`is_fatal`] says which errors are none, and [`StoreHealth`] and [`BrokerHealth`] know whether there is one.
//!
//! Whoever has a failed or overdue request holds an [`Outage`] until one of its requests works again. A server is down while
//! anybody holds one. So the status does not depend on how often requests fail, and a server that answers only some kinds of
//! requests stays down.

mod broker;
mod effects;
mod space;
mod store;

use std::sync::Arc;
use std::time::Duration;

use inbox_core::for_consumers::meter;
use inbox_core::{Error, ErrorKind};
use parking_lot::Mutex;
use tokio::time::Instant;

pub(crate) use self::broker::BrokerHealth;
pub(crate) use self::effects::EffectSnapshot;
pub(crate) use self::store::StoreHealth;

/// A request is overdue after this time. It goes on until its own time limit, which can be much longer.
pub(crate) const OUTAGE_THRESHOLD: Duration = Duration::from_secs(5);

/// The one rule for which errors of a store or broker end the consumer. All others are outages.
///
/// Before the server has worked, an error probably means a wrong setting. After that, the settings are right, and proxies
/// and administrators produce errors that no list can foresee. So only the server's answer that the tables or the
/// subscription are gone ends the consumer, because the program may create them when it starts again.
pub(crate) fn is_fatal(error: &Error, has_worked: bool) -> bool {
    if has_worked {
        matches!(error.kind(), ErrorKind::Schema | ErrorKind::Broker)
    } else {
        // In an outage, a transaction can outlast the time that the server allows.
        !error.is_retryable() && error.kind() != ErrorKind::TransactionEnded
    }
}

/// Shows an outage in the gauge and the status, until it is dropped.
pub(crate) struct Outage {
    _gauge: meter::Outage,
    _holder: Option<Arc<()>>,
}

impl Outage {
    /// Leaves the status as it is.
    pub(crate) const fn gauge_only(gauge: meter::Outage) -> Self {
        Self {
            _gauge: gauge,
            _holder: None,
        }
    }
}

/// Counts the [`Outage`]s that it has begun, and that are not dropped yet.
#[derive(Default)]
struct OutageCounter(Arc<()>);

impl OutageCounter {
    fn begin(&self, gauge: meter::Outage) -> Outage {
        Outage {
            _gauge: gauge,
            _holder: Some(Arc::clone(&self.0)),
        }
    }

    fn any(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }
}

/// Waits for `request`, and calls `report` if `overdue` completes first.
async fn with_overdue_alarm<F: Future + Unpin>(
    mut request: F,
    overdue: impl Future<Output = ()>,
    report: impl FnOnce(),
) -> F::Output {
    tokio::select! {
        biased;
        output = &mut request => return output,
        () = overdue => report(),
    }
    request.await
}

/// Lets a warning through at most once per interval.
#[derive(Default)]
pub(crate) struct LogThrottle(Mutex<Option<Instant>>);

impl LogThrottle {
    pub(crate) fn allows(&self, interval: Duration) -> bool {
        let mut last = self.0.lock();
        let is_due = last.is_none_or(|last| last.elapsed() >= interval);
        if is_due {
            *last = Some(Instant::now());
        }
        is_due
    }

    fn reset(&self) {
        *self.0.lock() = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transaction_ended_by_the_server_is_not_fatal_at_startup() {
        let is_fatal_at_startup = |kind| is_fatal(&Error::new(kind, "test"), false);
        assert!(is_fatal_at_startup(ErrorKind::Denied));
        assert!(!is_fatal_at_startup(ErrorKind::TransactionEnded));
    }
}
