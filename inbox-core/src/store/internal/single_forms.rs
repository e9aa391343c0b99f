//! Derives the single-message methods of [`Pending`](crate::Pending) from the batch methods.

use crate::error::{Error, ErrorKind, Result};
use crate::message::{Key, Lease};

/// Completes a [`Pending`](crate::Pending) impl by generating the single-message methods from the batch methods. The
/// first argument is the store's transaction type.
///
/// The impl block must define `park_batch`, `take_batch`, `settle_batch`, `renew_batch`, `change_batch`, `block` and
/// `replace`. The store also needs the `give_back` method below, which ends leases without counting their attempts. If
/// `reason` is `None`, the messages keep their stored errors.
///
/// ```text
/// async fn give_back(&self, group: &ConsumerGroup, leases: &[Lease], reason: Option<&str>, delay: Duration)
///     -> Result<Vec<bool>>
/// ```
///
/// This is a macro rather than a blanket impl, because with a blanket impl, rustdoc and compiler errors would name a
/// trait that users must not implement.
#[doc(hidden)]
#[macro_export]
macro_rules! with_single_forms {
    ($tx:ty, impl $(<$generic:ident: $bound:ident>)? $pending:ident for $store:ty { $($method:tt)* }) => {
        #[$crate::async_trait]
        impl $(<$generic: $bound>)? $pending for $store {
            $($method)*

            async fn park(
                &self,
                tx: &mut $tx,
                message: &$crate::PendingMessage,
                delay: ::std::time::Duration,
            ) -> $crate::Result<bool> {
                $crate::store::internal::only(self.park_batch(tx, &[(message, delay)]).await?)
            }

            async fn take(
                &self,
                group: &$crate::ConsumerGroup,
                limit: u32,
                lease: ::std::time::Duration,
            ) -> $crate::Result<Vec<$crate::PendingMessage>> {
                self.take_batch(group, $crate::Take::new(limit, lease)).await
            }

            async fn settle(
                &self,
                tx: &mut $tx,
                key: &$crate::Key,
                token: i64,
            ) -> $crate::Result<Option<$crate::PendingState>> {
                let leases = [$crate::store::internal::lease_of(key, token)];
                $crate::store::internal::only(self.settle_batch(tx, key.group(), &leases).await?)
            }

            async fn renew(&self, key: &$crate::Key, token: i64, lease: ::std::time::Duration) -> $crate::Result<bool> {
                let leases = [$crate::store::internal::lease_of(key, token)];
                $crate::store::internal::only(self.renew_batch(key.group(), &leases, lease).await?)
            }

            async fn release(&self, key: &$crate::Key, token: i64) -> $crate::Result<bool> {
                let leases = [$crate::store::internal::lease_of(key, token)];
                $crate::store::internal::only(self.release_batch(key.group(), &leases).await?)
            }

            async fn release_batch(
                &self,
                group: &$crate::ConsumerGroup,
                leases: &[$crate::Lease],
            ) -> $crate::Result<Vec<bool>> {
                self.give_back(group, leases, None, ::std::time::Duration::ZERO).await
            }

            async fn postpone_batch(
                &self,
                group: &$crate::ConsumerGroup,
                leases: &[$crate::Lease],
                reason: &str,
                delay: ::std::time::Duration,
            ) -> $crate::Result<Vec<bool>> {
                self.give_back(group, leases, Some(reason), delay).await
            }

            async fn retry(&self, key: &$crate::Key) -> $crate::Result<bool> {
                $crate::store::change_one(self, key, $crate::PendingChange::Retry).await
            }

            async fn discard(&self, key: &$crate::Key) -> $crate::Result<bool> {
                $crate::store::change_one(self, key, $crate::PendingChange::Discard).await
            }

            fn can_block_keys(&self) -> bool {
                true
            }

            fn can_replace(&self) -> bool {
                true
            }
        }
    };
}

/// Builds a [`Lease`] to pass to a batch method. Batch methods ignore `attempt`, so it is set to 0.
pub const fn lease_of(key: &Key, token: i64) -> Lease {
    Lease {
        id: key.id(),
        token,
        attempt: 0,
    }
}

/// Returns the only result of a single-item batch.
///
/// # Errors
///
/// Returns [`ErrorKind::Store`] if `results` is empty.
pub fn only<T>(results: Vec<T>) -> Result<T> {
    let result = results.into_iter().next();
    result.ok_or_else(|| Error::new(ErrorKind::Store, "the server's answer is empty; try again"))
}
