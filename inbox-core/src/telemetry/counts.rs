//! [`Counts`], the number of claims by result.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::claim::Claim;
use crate::error::Result;

/// The number of claims that an [`Inbox`](crate::Inbox) and its clones have made, by result.
///
/// If a transaction is retried, each of its claims counts. Duplicates are normal and not errors.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct Counts {
    /// Claims of new messages ([`Claim::New`]).
    pub claimed: u64,
    /// Claims of messages that were already processed ([`Claim::Duplicate`]).
    pub duplicate: u64,
    /// Claims of messages that another consumer was processing ([`Claim::InFlight`]).
    pub in_flight: u64,
    /// Claims that failed, including those with a different payload.
    pub error: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Counters {
    claimed: AtomicU64,
    duplicate: AtomicU64,
    in_flight: AtomicU64,
    error: AtomicU64,
}

impl Counters {
    pub(crate) fn count(&self, claim: &Result<Claim>) {
        let counter = match claim {
            Ok(Claim::New) => &self.claimed,
            Ok(Claim::Duplicate(_)) => &self.duplicate,
            Ok(Claim::InFlight(_)) => &self.in_flight,
            Err(_) => &self.error,
        };
        counter.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn add_errors(&self, count: usize) {
        self.error.fetch_add(count as u64, Ordering::Relaxed);
    }

    pub(crate) fn read(&self) -> Counts {
        Counts {
            claimed: self.claimed.load(Ordering::Relaxed),
            duplicate: self.duplicate.load(Ordering::Relaxed),
            in_flight: self.in_flight.load(Ordering::Relaxed),
            error: self.error.load(Ordering::Relaxed),
        }
    }
}
