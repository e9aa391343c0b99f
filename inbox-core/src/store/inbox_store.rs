//! [`InboxStore`], the trait that detects duplicates. Every store implements it.
//!
//! A store keeps one *record* per consumer group and message id, and that pair is a unique key. A *claim* tries to
//! insert the record, in the transaction that also writes the message's effects. So both are committed or neither is,
//! and a later delivery that finds a committed record knows that the effects are stored.

use async_trait::async_trait;

use super::Checkpoints;
use super::claim_in::one_by_one;
use crate::claim::Claim;
use crate::error::{Error, ErrorKind, Result};
use crate::message::{ConsumerGroup, Delivery, Key};
#[cfg(doc)]
use crate::{Transactions, Upkeep};

/// A store that keeps a record of each processed message. Implement this trait to use the inbox with another database.
///
/// Applications use [`Inbox`](crate::Inbox) and never call this trait directly. Read on if you are writing a store; the
/// `inbox-conformance` crate tests every rule described here.
///
/// # Rules
///
/// 1. **New once.** If several transactions claim the same message, at most one of them commits after [`Claim::New`].
///    Let a unique key in the database decide which one. Looking for a record before inserting one is not enough.
/// 2. **Duplicate is certain.** Return [`Claim::Duplicate`] only if you found a committed record, or one that this same
///    transaction wrote. If another open transaction wrote the record, it may still roll back: wait for it, or return
///    [`Claim::InFlight`]. A wrong `Duplicate` loses the message.
/// 3. **Together.** The record is committed with everything else that the caller writes in `tx`, never alone. If `tx`
///    ends without a commit (a rollback, a drop, a lost connection), the claim is undone, and the next claim is `New`.
/// 4. **Harmless.** After any answer except an error, the caller can continue to use `tx`.
/// 5. **Exact.** Ids and groups are compared byte for byte. The record contains the delivery's fingerprint and the time
///    of the claim, by the store's clock and never the consumer's. [`Claim::Duplicate`] reports both, and changes
///    neither.
/// 6. **Commit means stored.** [`Transactions::commit`] returns `Ok` only if the database has stored everything.
/// 7. **Cancel safe.** The caller can drop any future, and then rolls back `tx`. Outside `tx`, nothing may be left half
///    done.
/// 8. **Fresh.** Each call sees every commit that has returned before it, or before its transaction began. So no read
///    goes to a replica that lags.
/// 9. **Real time.** The store's clock shows UTC, within ten minutes of the consumers' clocks, and runs at their speed.
///    A store with any optional capability keeps its times in milliseconds or finer.
///
/// # Wrapping another store
///
/// **Forward every method of every trait, also those with a default.** A wrapper with only the required methods
/// compiles and passes the laws, but gets the defaults in place of the inner store's methods. For example:
///
/// | without | the result is |
/// | --- | --- |
/// | [`retention`](Transactions::retention), [`keep_records_for`](Upkeep::keep_records_for) | Redis ignores the consumer's retention, so records can expire early, and effects repeat |
/// | [`check`](Upkeep::check), [`ready`](Transactions::ready) | unsafe settings of the server count as healthy |
/// | [`classify`](Transactions::classify) | a handler's deadlock counts as its failure, and is not retried as a conflict |
/// | [`close_if_stale`](Transactions::close_if_stale) | after a migration on PostgreSQL, good messages can become dead letters |
/// | [`pending`](Transactions::pending) | there are no dead letters, leases, ordering keys or outbox |
/// | [`checkpoints`](Self::checkpoints) | lost commits go unnoticed |
///
/// Put `#[deny(clippy::missing_trait_methods)]` on each implementation. Clippy then names the missing methods, also
/// those that a later version adds. In the report of `inbox-conformance`, the same laws must apply as for the inner
/// store.
///
/// # Skeleton
///
/// These methods are required. The crate `inbox-key-value` implements them for you, from five operations of a
/// database.
///
/// ```no_run
/// use inbox_core::{
///     Claim, ConsumerGroup, Delivery, InboxStore, Key, Purge, Purged, Record, Result, Transactions, Upkeep, async_trait,
/// };
///
/// struct MyInbox { /* a pool */ }
/// struct MyTx { /* the driver's open transaction, rolled back on drop */ }
///
/// #[async_trait]
/// impl InboxStore for MyInbox {
///     type Tx = MyTx;
///
///     async fn try_claim(&self, tx: &mut MyTx, group: &ConsumerGroup, delivery: Delivery) -> Result<Claim> {
///         todo!("insert a record in `tx`: New if that inserted a row, Duplicate if there is a committed one")
///     }
/// }
///
/// #[async_trait]
/// impl Transactions for MyInbox {
///     async fn begin(&self) -> Result<MyTx> { todo!("begin a transaction") }
///     async fn commit(&self, tx: MyTx) -> Result<()> { todo!("return Ok only if everything is stored") }
///     async fn rollback(&self, tx: MyTx) -> Result<()> { todo!("undo the claim and the handler's changes") }
/// }
///
/// #[async_trait]
/// impl Upkeep for MyInbox {
///     async fn setup(&self) -> Result<()> { todo!("create the table if it does not exist") }
///     async fn find(&self, key: &Key) -> Result<Option<Record>> { todo!("return the committed record") }
///     async fn forget(&self, key: &Key) -> Result<bool> { todo!("delete the record; return whether there was one") }
///     async fn purge(&self, purge: &Purge) -> Result<Purged> { todo!("delete at most `purge.step` old records") }
/// }
/// ```
#[async_trait]
pub trait InboxStore: Send + Sync + 'static {
    /// An open transaction of the store. The type must not have a lifetime parameter, because handlers that use it can
    /// run in spawned tasks.
    ///
    /// Dropping the transaction must roll it back, immediately or in the background.
    type Tx: Send + 'static;

    /// Claims one message in `tx`.
    ///
    /// # Errors
    ///
    /// Implementations return:
    ///
    /// - [`ErrorKind::Busy`], [`ErrorKind::Conflict`] or [`ErrorKind::Unavailable`] if running the whole transaction
    ///   again may succeed. A lost race is never `Unavailable`, in any method, because consumers then wait for the
    ///   server.
    /// - [`ErrorKind::Schema`] if the table is missing. The error message must mention [`setup`](crate::Upkeep::setup).
    /// - [`ErrorKind::TransactionEnded`] if `tx` can no longer be used.
    async fn try_claim(&self, tx: &mut Self::Tx, group: &ConsumerGroup, delivery: Delivery) -> Result<Claim>;

    /// Claims several messages in `tx`. Returns one answer per message, in the same order.
    ///
    /// The ids are distinct and in ascending order. Lock them in this order, so that overlapping batches cannot
    /// deadlock. A batch can be empty, or contain tens of thousands of messages. If it is too large for the store,
    /// return [`ErrorKind::InvalidInput`]; [`Inbox::process_batch`](crate::Inbox::process_batch) then processes it in
    /// halves.
    ///
    /// The default implementation claims messages one at a time, which is fine for an embedded database. A store that
    /// talks to a remote server should override this method and claim the whole batch in one round trip.
    ///
    /// # Errors
    ///
    /// Implementations return the same errors as [`try_claim`](Self::try_claim). The caller then rolls back `tx`.
    async fn try_claim_batch(
        &self,
        tx: &mut Self::Tx,
        group: &ConsumerGroup,
        deliveries: &[Delivery],
    ) -> Result<Vec<Claim>> {
        one_by_one(self, tx, group, deliveries).await
    }

    /// Stores an answer in the record of a message that the caller has claimed in `tx`. Replaces an earlier answer.
    ///
    /// The answer is part of the record: both are committed together, and deleted together. An empty answer is also an
    /// answer. It can contain any bytes, and the store accepts at least 1 MiB of them.
    ///
    /// [`Inbox::process_with_answer`](crate::Inbox::process_with_answer) needs this method and
    /// [`find_answer`](Self::find_answer). The default implementations return [`ErrorKind::Unsupported`].
    ///
    /// # Errors
    ///
    /// Implementations return the same errors as [`try_claim`](Self::try_claim).
    async fn write_answer(&self, tx: &mut Self::Tx, key: &Key, answer: &[u8]) -> Result<()> {
        let _ = (tx, key, answer);
        Err(answers_unsupported())
    }

    /// Returns the answer in the committed record of `key`, or `None` if there is no answer.
    ///
    /// # Errors
    ///
    /// Returns driver errors.
    async fn find_answer(&self, key: &Key) -> Result<Option<Vec<u8>>> {
        let _ = key;
        Err(answers_unsupported())
    }

    /// Returns `self` if the store also keeps [checkpoints](Checkpoints).
    ///
    /// Otherwise, consumers do not notice lost commits, and records must outlive every replay.
    fn checkpoints(&self) -> Option<&dyn Checkpoints> {
        None
    }
}

fn answers_unsupported() -> Error {
    Error::new(ErrorKind::Unsupported, "this store cannot store answers")
}
