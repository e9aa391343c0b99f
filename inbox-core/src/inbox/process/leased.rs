//! The steps of an attempt that differ for a delivery [with a lease](Delivery::with_lease).
//!
//! Such a message has a pending row. Deleting that row decides who processes it, because it may have a record already.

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
    /// Claims messages. If a delivery has a lease, ends the lease in the same transaction.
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
                // The message already has a record, from when the store took it over.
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

    /// Returns the outcome of a message that is in flight. If this is because its lease is lost, the message may be
    /// processed. For example, an earlier attempt may have committed without getting an answer.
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

    /// Returns the record of a message if the message needs no more work.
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
        // A pending message has a record, too. It is created before or with its record, so look for it afterwards.
        let pending = self.pending()?.find_pending(&self.key(delivery.id())).await?;
        Ok(pending.is_none().then_some(processed))
    }

    /// Returns the store's pending messages, or an error if it keeps none.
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
