//! The parts of an attempt that are specific to a delivery [with a lease](Delivery::with_lease).
//!
//! A leased message has a pending row and may already have a record, so inserting the record cannot decide who
//! processes it. Instead, the transaction that deletes the pending row with a valid fencing token wins.

use std::collections::HashMap;

use crate::claim::{Claim, InFlight, Processed};
use crate::error::{Error, ErrorKind, Result};
use crate::inbox::Inbox;
use crate::inbox::deadline::Deadline;
use crate::message::{Delivery, Lease};
use crate::outcome::Outcome;
use crate::store::internal::begin_own;
use crate::store::types::PendingState;
use crate::store::{Pending, Transactions};
use crate::telemetry::meter;

impl<S: Transactions> Inbox<S> {
    /// Claims messages in `tx`. For a delivery with a lease, also settles the lease (deletes its pending row) in the
    /// same transaction, and reports the message as in flight if the lease was lost.
    pub(super) async fn claim_or_settle_all(
        &self,
        tx: &mut S::Tx,
        deliveries: &[Delivery],
    ) -> Result<Vec<Result<Claim>>> {
        let leases = Lease::newest(deliveries.iter().filter_map(lease_of).collect());
        if leases.is_empty() {
            return self.try_claim_batch(tx, deliveries).await;
        }
        let states = self.pending()?.settle_batch(tx, self.group(), &leases).await?;
        let mut settled: HashMap<Lease, Option<PendingState>> = leases.into_iter().zip(states).collect();

        let mut claims = Vec::with_capacity(deliveries.len());
        for &delivery in deliveries {
            let claim = match lease_of(&delivery).map(|lease| settled.remove(&lease).flatten()) {
                None | Some(Some(PendingState::Leased)) => self.try_claim(tx, delivery).await,
                // The record was written when the message became pending, so a claim would report a duplicate. Deleting
                // the pending row is what entitles us to process the message.
                Some(Some(_)) => Ok(Claim::New),
                Some(None) => Ok(Claim::InFlight(InFlight::new())),
            };
            match claim {
                Err(error) if error.kind() != ErrorKind::PayloadMismatch && !error.may_have_effects() => {
                    return Err(error);
                }
                claim => claims.push(claim),
            }
        }
        Ok(claims)
    }

    /// Turns an in-flight claim into an outcome. If the delivery lost its lease, checks whether the message has since
    /// been processed, and if so reports a duplicate. This happens, for example, when an earlier attempt committed but
    /// we never received the commit's response.
    pub(super) async fn resolve_in_flight<T>(
        &self,
        delivery: Delivery,
        in_flight: InFlight,
        deadline: Deadline,
    ) -> Outcome<T> {
        if delivery.token().is_some() {
            meter::lost_leases(self.group(), 1);
            let processed = deadline
                .await_store(self.find_processed(delivery), ErrorKind::Busy)
                .await;
            if let Ok(Some(processed)) = processed {
                return Outcome::Duplicate(processed);
            }
        }
        Outcome::InFlight(in_flight)
    }

    /// Returns a message's record if the message is completely done: its record is finished, and it has no pending row.
    #[doc(hidden)]
    pub async fn find_processed(&self, delivery: Delivery) -> Result<Option<Processed>> {
        let mut tx = begin_own(self.store()).await?;
        let claim = self.store.try_claim(&mut tx, self.group(), delivery).await;
        self.store.rollback(tx).await?;
        let claim = claim?;
        if matches!(claim, Claim::Duplicate(record) if record.is_unfinished) {
            return Ok(None);
        }
        let Claim::Duplicate(processed) = claim.verified(&delivery)? else {
            return Ok(None);
        };
        // Pending messages also have records, so check for a pending row. The row is created before or together with
        // the record, so reading it after the record cannot miss a message that is still pending.
        let pending = self.pending()?.find_pending(&self.key(delivery.id())).await?;
        Ok(pending.is_none().then_some(processed))
    }

    /// Returns the store's [`Pending`] implementation, or an error if the store does not support pending messages.
    pub(crate) fn pending(&self) -> Result<&dyn Pending<Tx = S::Tx>> {
        self.store.pending().ok_or_else(|| {
            Error::new(
                ErrorKind::Unsupported,
                "leases require a store that keeps pending messages",
            )
        })
    }
}

fn lease_of(delivery: &Delivery) -> Option<Lease> {
    Some(Lease {
        id: delivery.id(),
        token: delivery.token()?,
        attempt: 0,
    })
}
