//! [`Candidate`]: competes for a lease that gives one process an exclusive role, such as firing the timers.

use std::time::{Duration, SystemTime};

use inbox_core::{Acquired, Key, Pending, Result, Update};
use tokio::time::Instant;

use crate::engine::store::AnyTx;

/// A store may round a lease's duration up by this much.
const LEASE_ROUNDING: Duration = Duration::from_secs(1);

/// Acquires a leader lease, and recovers from a backward jump of the store's clock.
///
/// If the store's clock jumps back an hour, a crashed leader's lease lasts an hour longer, and nobody can take over. We
/// detect this when a lease has more than `max_lease` left. If its holder then does not renew it for `max_lease` by our
/// own clock, we release it.
pub(crate) struct Candidate {
    /// The longest lease that any process requests.
    max_lease: Duration,
    overlong: Option<OverlongLease>,
}

/// Another process's lease that has more time left than any process requests, which suggests that the store's clock has
/// jumped back. We watch `end`: if it changes, the holder has renewed the lease and is alive.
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

    /// Tries to acquire the lease, and returns the fencing token on success. Cancel safe.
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
            store
                .update_batch(key.group(), &[Update::release(held.message.lease())])
                .await?;
        }
        Ok(())
    }
}
