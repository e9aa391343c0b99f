//! Variants of the processing methods that do not record the outcome metric, for `inbox-http`.
//!
//! `inbox-http` can change an outcome afterward, so it records the metric itself. For example, a repeated request fails
//! with a payload mismatch if its bytes differ from the original's. If only the formatting differs, `inbox-http` turns
//! that error into a duplicate.

use std::time::Duration;

use crate::error::{BoxError, Result};
use crate::inbox::Inbox;
use crate::message::{Delivery, Lease};
use crate::outcome::Outcome;
use crate::store::Transactions;

impl<S: Transactions> Inbox<S> {
    /// Like [`process`](Self::process), but the caller must record the outcome with `meter::message`.
    #[doc(hidden)]
    pub fn process_uncounted<T, F>(&self, delivery: Delivery, handler: F) -> impl Future<Output = Result<Outcome<T>>>
    where
        F: AsyncFnOnce(&mut S::Tx) -> Result<T, BoxError> + Clone,
    {
        self.run(delivery, handler)
    }

    /// Like [`process_leased`](Self::process_leased), but the caller must record the outcome with `meter::message`.
    #[doc(hidden)]
    pub fn process_leased_uncounted<T, W, H>(
        &self,
        delivery: Delivery,
        lease: Duration,
        work: W,
        handler: H,
    ) -> impl Future<Output = Result<Outcome<()>>>
    where
        W: AsyncFnOnce(Lease) -> Result<T, BoxError>,
        H: AsyncFnOnce(&mut S::Tx, &T) -> Result<()> + Clone,
    {
        self.run_leased(delivery, lease, work, handler)
    }
}
