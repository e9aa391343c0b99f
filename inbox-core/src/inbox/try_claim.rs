//! [`Inbox::try_claim`]: claims a message in a transaction that the application begins and commits itself.
//!
//! The store decides whether the message is new. The inbox only validates duplicates, for example by comparing payload
//! hashes, and counts the results.

use super::Inbox;
use crate::claim::{Claim, Processed};
use crate::error::{Error, ErrorKind, Result};
use crate::message::{ConsumerGroup, Delivery};
use crate::store::{ClaimIn, InboxStore};

// The trailing comments on the `pub async fn` lines below are hints for users who pass an unsupported transaction type.
// The compiler quotes that source line in its error, comment included. The `ClaimIn` trait has proper diagnostic notes
// too, but the compiler often omits them.

/// # Claims in your own transaction
impl<S: InboxStore> Inbox<S> {
    /// Claims a message in your open transaction.
    ///
    /// If the result is [`Claim::New`], process the message in `tx` and commit `tx`, which also commits the message's
    /// record. After any other `Claim`, `tx` contains no new record, and you can continue to use it.
    ///
    /// Most stores claim a new message in one round trip.
    ///
    /// # Examples
    ///
    /// This example gets its transaction from the store. Most stores also [accept your driver's transactions](ClaimIn),
    /// such as the result of `pool.begin()` in sqlx.
    ///
    /// ```
    /// use inbox_core::{Claim, Inbox, MemoryInbox, MessageId, Transactions};
    ///
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> inbox_core::Result<()> {
    /// let inbox = Inbox::new(MemoryInbox::with_state(Vec::<&str>::new()), "billing")?;
    /// let id = MessageId::new("order-17")?;
    ///
    /// for _delivery in 0..2 {
    ///     let mut tx = inbox.store().begin().await?;
    ///     let claim = inbox.try_claim(&mut tx, id).await?;
    ///     if claim.is_new() {
    ///         tx.apply(|invoices| invoices.push("invoice for order 17"));
    ///     }
    ///     inbox.store().commit(tx).await?;
    ///
    ///     match claim {
    ///         Claim::New | Claim::Duplicate(_) => { /* acknowledge the message */ }
    ///         Claim::InFlight(_) => { /* do not acknowledge it, because the other consumer may still fail */ }
    ///     }
    /// }
    /// assert_eq!(inbox.store().state(Vec::len), 1);
    /// # Ok(()) }
    /// ```
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe, because it writes nothing outside `tx`. If you drop the future, roll back `tx`.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`InboxStore::try_claim`], and [`ErrorKind::PayloadMismatch`] if the message was already
    /// processed with a different payload. After any error, roll back `tx`. If the error [is
    /// retryable](Error::is_retryable), run the whole transaction again.
    #[rustfmt::skip]
    pub async fn try_claim<T>( // Enable `mysql` or `sqlite-sqlx` for sqlx 0.9, or see docs/src/other-drivers.md.
        &self,
        tx: &mut T,
        delivery: impl Into<Delivery>,
    ) -> Result<Claim>
    where
        T: Send,
        S: ClaimIn<T>,
    {
        let delivery = delivery.into();
        let claim = self.store.claim_in(tx, &self.group, delivery).await;
        self.verify(claim, &delivery)
    }

    /// Claims several messages in your open transaction. Returns one result per message, in the same order.
    ///
    /// If a message was already processed with a different payload, only that message's result is an error. If the
    /// batch contains an id more than once, only the first occurrence can be [`Claim::New`].
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`try_claim`](Self::try_claim) if the whole batch fails.
    #[rustfmt::skip]
    pub async fn try_claim_batch<T>( // Enable `mysql` or `sqlite-sqlx` for sqlx 0.9, or see docs/src/other-drivers.md.
        &self,
        tx: &mut T,
        deliveries: &[Delivery],
    ) -> Result<Vec<Result<Claim>>>
    where
        T: Send,
        S: ClaimIn<T>,
    {
        // Pass each id to the store once, in ascending order. A consistent lock order keeps concurrent batches from
        // deadlocking.
        let (distinct, indexes) = sorted_and_distinct(deliveries);
        let claims = self.claim_distinct(tx, &distinct).await;
        let mut claims = claims.inspect_err(|_| self.counters.add_errors(deliveries.len()))?;
        let results = deliveries.iter().zip(indexes).map(|(delivery, index)| {
            // A later occurrence of this id in the batch is a duplicate.
            let next = match &claims[index] {
                Claim::New => Claim::Duplicate(Processed::new(None, distinct[index].fingerprint())),
                claim => claim.clone(),
            };
            self.verify(Ok(std::mem::replace(&mut claims[index], next)), delivery)
        });
        Ok(results.collect())
    }

    async fn claim_distinct<T>(&self, tx: &mut T, deliveries: &[Delivery]) -> Result<Vec<Claim>>
    where
        T: Send,
        S: ClaimIn<T>,
    {
        // The single-message statement is cheaper than the batch statement.
        if let [delivery] = *deliveries {
            return Ok(vec![self.store.claim_in(tx, &self.group, delivery).await?]);
        }
        let claims = self.store.claim_batch_in(tx, &self.group, deliveries).await?;
        if claims.len() != deliveries.len() {
            let message = format!(
                "the store returned {} answers for {} claims; this is a bug in the store; test it with inbox-conformance",
                claims.len(),
                deliveries.len()
            );
            return Err(Error::new(ErrorKind::Store, message));
        }
        Ok(claims)
    }

    /// Claims a message in your open transaction, and returns `true` if the message was already processed. If this
    /// method returns `false`, process the message in `tx`.
    ///
    /// This is a simpler form of [`try_claim`](Self::try_claim). Despite its name, it **writes the record** of a new
    /// message. To look up a message without claiming it, call [`find`](Self::find).
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`try_claim`](Self::try_claim), and [`ErrorKind::InFlight`], which is retryable, if
    /// another consumer is processing the message.
    #[rustfmt::skip]
    pub async fn is_duplicate<T>( // Enable `mysql` or `sqlite-sqlx` for sqlx 0.9, or see docs/src/other-drivers.md.
        &self,
        tx: &mut T,
        delivery: impl Into<Delivery>,
    ) -> Result<bool>
    where
        T: Send,
        S: ClaimIn<T>,
    {
        let delivery = delivery.into();
        match self.try_claim(tx, delivery).await? {
            Claim::New => Ok(false),
            Claim::Duplicate(_) => Ok(true),
            Claim::InFlight(_) => Err(Error::new(
                ErrorKind::InFlight,
                format!(
                    "another consumer of group {} is processing message {}; do not acknowledge the message, so that \
                     the broker delivers it again",
                    self.group,
                    delivery.id()
                ),
            )),
        }
    }

    /// Validates a claim with [`Claim::verified`], then counts and logs the result. For example, a duplicate becomes an
    /// error if its payload differs from the payload that was first processed.
    pub(crate) fn verify(&self, claim: Result<Claim>, delivery: &Delivery) -> Result<Claim> {
        let claim = claim.and_then(|claim| claim.verified(delivery));
        self.counters.count(&claim);
        log_claim(&self.group, delivery, &claim);
        claim
    }
}

/// Sorts deliveries by id and keeps only the first delivery of each id. Also returns, for each input delivery, the
/// index of its id in the sorted list.
fn sorted_and_distinct(deliveries: &[Delivery]) -> (Vec<Delivery>, Vec<usize>) {
    // Sort the ids as `u128`, which gives the same order and compares faster.
    let mut order: Vec<(u128, usize)> = deliveries
        .iter()
        .map(|delivery| delivery.id().as_uuid().as_u128())
        .zip(0..)
        .collect();
    order.sort_unstable();
    let mut distinct = Vec::with_capacity(deliveries.len());
    let mut indexes = vec![0; deliveries.len()];
    for same_id in order.chunk_by(|a, b| a.0 == b.0) {
        for (_, position) in same_id {
            indexes[*position] = distinct.len();
        }
        distinct.push(deliveries[same_id[0].1]);
    }
    (distinct, indexes)
}

fn log_claim(group: &ConsumerGroup, delivery: &Delivery, claim: &Result<Claim>) {
    let label = match claim {
        Ok(Claim::New) => "new",
        Ok(Claim::Duplicate(_)) => "duplicate",
        Ok(Claim::InFlight(_)) => "in flight",
        Err(_) => "error",
    };
    tracing::debug!(%group, message_id = %delivery.id(), claim = label, "claimed");
}
