//! [`Candidate`]: asks for a lease that gives one process a role, such as firing the timers.

use std::time::{Duration, SystemTime};

use inbox_core::{Acquired, Key, Pending, Result};
use tokio::time::Instant;

use crate::engine::store::AnyTx;

/// A store may round a lease up by this much.
const ROUNDING: Duration = Duration::from_secs(1);

/// If the store's clock goes back, the lease of a crashed process lasts that much longer. So a candidate ends a lease that is too
/// long, once it has expired by this process's clock.
pub(crate) struct Candidate {
    /// No process asks for a longer lease.
    longest: Duration,
    suspect: Option<Suspect>,
}

/// A lease that is too long. Each renewal changes its end.
struct Suspect {
    token: i64,
    end: Option<SystemTime>,
    first_seen: Instant,
}

impl Candidate {
    pub(crate) const fn new(longest: Duration) -> Self {
        Self { longest, suspect: None }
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
            Acquired::InFlight(other) if other.retry_after > Some(self.longest + ROUNDING) => {
                self.end_if_abandoned(store, key).await?;
            }
            Acquired::InFlight(_) | Acquired::Duplicate(_) => {}
        }
        Ok(None)
    }

    async fn end_if_abandoned(&mut self, store: &dyn Pending<Tx = AnyTx>, key: &Key) -> Result<()> {
        let Some(held) = store.find_pending(key).await? else {
            return Ok(());
        };
        let token = held.message.token;
        let end = held.available_at;
        self.suspect.take_if(|seen| seen.token != token || seen.end != end);
        let first_seen = Instant::now();
        let suspect = self.suspect.get_or_insert(Suspect { token, end, first_seen });
        if suspect.first_seen.elapsed() > self.longest {
            store.release(key, token).await?;
        }
        Ok(())
    }
}
