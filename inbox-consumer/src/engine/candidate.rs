//! [`Candidate`]: asks for a lease that gives one process a role, such as firing the timers.

use std::time::{Duration, SystemTime};

use inbox_core::{Acquired, Key, Pending, Result};
use tokio::time::Instant;

use crate::engine::store::AnyTx;

/// A store may round a lease up by this much.
const LEASE_ROUNDING: Duration = Duration::from_secs(1);

/// If the store's clock goes back, the lease of a crashed process lasts that much longer. So a candidate ends a lease that is too
/// long, once it has expired by this process's clock.
pub(crate) struct Candidate {
    /// No process asks for a longer lease.
    max_lease: Duration,
    overlong: Option<OverlongLease>,
}

/// A lease that is too long. Each renewal changes its end.
struct OverlongLease {
    token: i64,
    end: Option<SystemTime>,
    first_seen: Instant,
}

impl Candidate {
    pub(crate) const fn new(max_lease: Duration) -> Self {
        Self {
            max_lease,
            overlong: None,
        }
    }

    /// Returns the fencing token, if this process has got the lease. Cancel safe.
    pub(crate) async fn acquire(
        &mut self,
        store: &dyn Pending<Tx = AnyTx>,
        key: &Key,
        lease: Duration,
    ) -> Result<Option<i64>> {
        match store.acquire(key, lease).await? {
            Acquired::Leased(lease) => return Ok(Some(lease.token)),
            Acquired::InFlight(other) if other.retry_after > Some(self.max_lease + LEASE_ROUNDING) => {
                self.release_if_abandoned(store, key).await?;
            }
            Acquired::InFlight(_) | Acquired::Duplicate(_) => {}
        }
        Ok(None)
    }

    async fn release_if_abandoned(&mut self, store: &dyn Pending<Tx = AnyTx>, key: &Key) -> Result<()> {
        let Some(held) = store.find_pending(key).await? else {
            return Ok(());
        };
        let token = held.message.token;
        let end = held.available_at;
        self.overlong.take_if(|seen| seen.token != token || seen.end != end);
        let first_seen = Instant::now();
        let overlong = self.overlong.get_or_insert(OverlongLease { token, end, first_seen });
        if overlong.first_seen.elapsed() > self.max_lease {
            store.release(key, token).await?;
        }
        Ok(())
    }
}
