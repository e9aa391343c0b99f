//! Outage tracking. [`is_fatal`] separates fatal errors from outages, and [`StoreHealth`] and [`BrokerHealth`] track
//! whether an outage is in progress.
//!
//! A task whose request fails or hangs holds an [`Outage`] guard until one of its requests succeeds again. A server
//! counts as down while any guard exists. The status therefore does not depend on how often requests fail, and a server
//! that serves only some kinds of requests stays down.

mod broker;
mod effects;
mod space;
mod store;

use std::sync::Arc;
use std::time::Duration;

use inbox_core::for_consumers::meter;
use inbox_core::{Error, ErrorKind};

pub(crate) use self::broker::BrokerHealth;
pub(crate) use self::effects::EffectSnapshot;
pub(crate) use self::store::StoreHealth;

/// We report an outage once a request has had no response for this long. The request is not cancelled, and continues
/// until its own timeout, which can be much longer.
pub(crate) const OUTAGE_THRESHOLD: Duration = Duration::from_secs(5);

/// Returns whether a store or broker error stops the consumer. Every other error is treated as an outage.
///
/// `has_worked` is whether a request to that server has ever succeeded:
///
/// - If not, a non-retryable error probably means a misconfiguration, so we stop.
/// - If so, the settings are right, and we wait out almost any error, because proxies and administrators cause too many
///   kinds to list. We stop only if the tables or the subscription are gone, because the application may recreate them
///   when it restarts.
pub(crate) fn is_fatal(error: &Error, has_worked: bool) -> bool {
    if has_worked {
        matches!(error.kind(), ErrorKind::Schema | ErrorKind::Broker)
    } else {
        // `TransactionEnded` need not mean a misconfiguration. An outage can stall a transaction until the server times
        // it out.
        !error.is_retryable() && error.kind() != ErrorKind::TransactionEnded
    }
}

/// A guard that reports an outage in the metrics gauge and the consumer's status until it is dropped.
pub(crate) struct Outage {
    _gauge: meter::Outage,
    _holder: Option<Arc<()>>,
}

impl Outage {
    /// Reports the outage in the gauge without affecting the consumer's status.
    pub(crate) const fn gauge_only(gauge: meter::Outage) -> Self {
        Self {
            _gauge: gauge,
            _holder: None,
        }
    }
}

/// Creates [`Outage`] guards and counts those that are still alive.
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

/// Awaits `request`, and calls `report` if `overdue` completes first. The request is not cancelled.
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
