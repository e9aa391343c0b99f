//! [`InboxStore`], the trait that detects duplicates. Every store implements it.
//!
//! A store keeps one *record* per consumer group and message id, and that pair is a unique key. A *claim* tries to
//! insert the record in the transaction that also writes the message's effects. The record and the effects commit
//! together or not at all, so a committed record tells a later delivery that the effects are stored.

use async_trait::async_trait;

use super::Checkpoints;
use super::claim_in::one_by_one;
use crate::claim::Claim;
use crate::error::{Error, ErrorKind, Result};
use crate::message::{ConsumerGroup, Delivery, Key};
use crate::store::types::Health;
#[cfg(doc)]
use crate::{Transactions, Upkeep};

/// A store that keeps a record of each processed message. Implement this trait to use the inbox with another database.
///
/// Applications use [`Inbox`](crate::Inbox) and never call this trait directly. Read on if you are writing a store; the
/// `inbox-conformance` crate tests the numbered rules below.
///
/// # Rules
///
/// 1. **New once.** If several transactions claim the same message, at most one of them may commit after receiving
///    [`Claim::New`]. Enforce this with a unique key in the database. Checking for a record before inserting is not
///    enough.
/// 2. **No false duplicates.** Return [`Claim::Duplicate`] only if you found a committed record, or a record that the
///    same transaction wrote. If another open transaction wrote the record, that transaction may still roll back: wait
///    for it, or return [`Claim::InFlight`]. A false `Duplicate` loses the message.
/// 3. **Atomic.** The record commits together with everything else that the caller writes in `tx`, never on its own. If
///    `tx` ends without a commit (a rollback, a drop, a lost connection), the claim is undone, and the next claim is
///    `New`.
/// 4. **The transaction stays usable.** After any result other than an error, the caller can keep using `tx`.
/// 5. **Exact.** Ids and groups are compared byte for byte. The record contains the delivery's fingerprint (a hash of
///    its payload) and the time of the claim. Take that time from the store's clock, never from the consumer's. A claim
///    that returns [`Claim::Duplicate`] reports the stored fingerprint and time, and changes neither.
/// 6. **Commit means stored.** [`Transactions::commit`] returns `Ok` only if the database has stored everything.
/// 7. **Cancel safe.** The caller may drop any future, and will then roll back `tx`. Work outside `tx` must never be
///    left half done.
/// 8. **No stale reads.** Each call sees every commit that returned before the call, or before the call's transaction
///    began. Never read from a lagging replica.
/// 9. **Accurate clock.** The store's clock is in UTC, is within ten minutes of the consumers' clocks, and runs at the
///    same speed. A store with any optional capability must keep timestamps with millisecond precision or better.
///
/// # Check your database first
///
/// Before you write any Rust, answer these questions by experimenting with two open sessions:
///
/// | question | if you get it wrong |
/// | --- | --- |
/// | If another open transaction inserted the same key, does an `INSERT` wait, fail or succeed? | a message is lost or processed twice |
/// | After an `INSERT` waits, does the transaction's next `SELECT` see the new record or an older snapshot? | a duplicate counts as new, or the claim fails forever |
/// | After a unique violation, deadlock or timeout, can the transaction continue? Is it already rolled back? | changes commit without their record |
/// | Which statements cause an implicit commit? | the record is stored, but some effects are not |
/// | Does `COMMIT` return an error in a failed transaction? | an acknowledged message has no effects |
/// | Is text compared exactly, including case and trailing spaces? | two consumer groups share their records |
/// | If a future is dropped, in what state does the driver return the connection to the pool? | the next message runs in an old transaction |
///
/// # Synchronous replication
///
/// If commits wait for a replica, a claim must also wait for that replica before it returns [`Claim::Duplicate`]. A
/// record can be visible before the replica has it, and a failover would then lose an acknowledged message. Wait in the
/// claim itself, because a duplicate's transaction is never committed. [`Upkeep::find`],
/// [`find_answer`](Self::find_answer) and [`Pending::acquire`](crate::Pending::acquire) must wait in the same way.
///
/// # Error kinds
///
/// Each method documents which [`ErrorKind`] to return. The kind alone decides how a consumer reacts:
///
/// | kind | the consumer |
/// | --- | --- |
/// | `Conflict` | retries the transaction almost immediately |
/// | `Busy` | waits, and then retries |
/// | `Unavailable` | treats the error as an outage, and waits for the server |
/// | `OutcomeUnknown` | also waits for the server; the next claim reveals the outcome |
/// | `TransactionEnded` | treats the message as failed, unless the error says that the handler committed (see `EarlyEnd`) or that effects may be stored |
/// | `InvalidInput` | splits the batch, or leaves a message at the broker if it cannot be stored as a pending message |
/// | `Schema` | stops, so never use this kind for a failure to connect |
///
/// `Busy` is retried indefinitely, so never return it for an error that a message causes every time. Retries after
/// outages and conflicts are limited: five outages or two minutes of conflicts for one message count as a failed
/// attempt. In a handler's error, `Busy` counts as a conflict.
///
/// # Wrapping another store
///
/// **Forward every method of every trait, including methods with a default implementation.** A wrapper that forwards
/// only the required methods compiles and passes the conformance tests, but silently runs the defaults instead of the
/// inner store's methods. For example:
///
/// | not forwarded | consequence |
/// | --- | --- |
/// | [`retention`](Transactions::retention), [`keep_records_for`](Upkeep::keep_records_for) | Redis does not give records the consumer's retention as their TTL, so they can expire early, and effects repeat |
/// | [`check`](Upkeep::check), [`ready`](Transactions::ready) | unsafe server settings are reported as healthy |
/// | [`classify`](Transactions::classify) | a deadlock in a handler counts as a handler failure instead of being retried as a conflict |
/// | [`isolate_handler`](Transactions::isolate_handler) | in a batch on PostgreSQL, a handler runs with an earlier message's role and settings |
/// | [`close_if_stale`](Transactions::close_if_stale) | after a migration on PostgreSQL, valid messages can become dead letters |
/// | [`claims_lock`](Transactions::claims_lock) | on Redis, two instances can run the HTTP handler for one request |
/// | [`pending`](Transactions::pending) | there are no dead letters, leases, ordering keys or outbox |
/// | [`checkpoints`](Self::checkpoints) | commits lost in a failover or restore go unnoticed |
///
/// Put `#[deny(clippy::missing_trait_methods)]` on each `impl` block. Clippy then reports every missing method,
/// including methods added in later versions. The `inbox-conformance` report must show that the same tests apply to the
/// wrapper as to the inner store.
///
/// # Skeleton
///
/// The methods below are required. The `inbox-key-value` crate can implement them for you on top of five database
/// operations.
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

    /// Claims one message, by trying to insert its deduplication record in `tx`.
    ///
    /// If another open transaction has claimed the message, wait for that transaction or return [`Claim::InFlight`].
    /// `tx` must remain usable after `InFlight`.
    ///
    /// Some databases, such as MongoDB, abort `tx` instead of waiting. Return [`ErrorKind::Conflict`] in that case.
    /// Alternatively, if the claim is the first statement in `tx`, the store may restart the transaction and try again.
    /// It then gives up with [`ErrorKind::Busy`] after [`longest_wait`](Transactions::longest_wait).
    ///
    /// # Errors
    ///
    /// Implementations return:
    ///
    /// - [`ErrorKind::Busy`], [`ErrorKind::Conflict`] or [`ErrorKind::Unavailable`] if retrying the whole transaction
    ///   may succeed. No method may report a lost race as `Unavailable`, because consumers treat that as an outage and
    ///   wait for the server.
    /// - [`ErrorKind::Schema`] if the table is missing. The error message must mention [`setup`](crate::Upkeep::setup).
    /// - [`ErrorKind::TransactionEnded`] if `tx` can no longer be used.
    async fn try_claim(&self, tx: &mut Self::Tx, group: &ConsumerGroup, delivery: Delivery) -> Result<Claim>;

    /// Claims several messages in `tx`. Returns one result per message, in the same order.
    ///
    /// The ids are distinct and in ascending order. Lock them in this order, so that overlapping batches cannot
    /// deadlock. A batch can be empty, or contain tens of thousands of messages. If it is too large for the store,
    /// return [`ErrorKind::InvalidInput`]; [`Inbox::process_batch`](crate::Inbox::process_batch) then splits the batch
    /// and processes each half.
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

    /// Stores an answer (a handler's result, which is returned for duplicates) in the record of a message that the
    /// caller has claimed, in `tx` or in a transaction that has committed. Replaces any earlier answer.
    ///
    /// The answer is part of the record, and is committed and deleted with it. An empty answer is not the same as no
    /// answer. An answer can contain arbitrary bytes, and the store must accept at least 1 MiB.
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

    /// Like [`write_answer`](Self::write_answer), for the note that says how a message ended, such as "canceled".
    ///
    /// The note is optional. If the store or its table cannot keep answers, or the message has no record, write nothing
    /// and return `Ok`, with `tx` still usable. The default implementation calls `write_answer`, and ignores
    /// [`ErrorKind::Unsupported`].
    ///
    /// # Errors
    ///
    /// Implementations return the same errors as [`try_claim`](Self::try_claim).
    async fn write_outcome(&self, tx: &mut Self::Tx, key: &Key, outcome: &[u8]) -> Result<()> {
        match self.write_answer(tx, key, outcome).await {
            Err(error) if error.kind() == ErrorKind::Unsupported => Ok(()),
            written => written,
        }
    }

    /// Returns the stored answer in the committed record of `key`, or `None` if there is no answer.
    ///
    /// # Errors
    ///
    /// Returns driver errors.
    async fn find_answer(&self, key: &Key) -> Result<Option<Vec<u8>>> {
        let _ = key;
        Err(answers_unsupported())
    }

    /// Adds a [fault](Health::fault) for each server setting that can lose commits or records, or repeat effects.
    /// [`Inbox::setup`](crate::Inbox::setup), consumers and relays call this once, and do not start if there is a fault.
    /// The HTTP layer calls this before each request until there is no fault.
    ///
    /// Report only what the server shows: a setting that you cannot read is not a fault. Name the setting and its
    /// correct value, and let applications accept each [`Risk`](crate::Risk). Report the same settings from
    /// [`Upkeep::check`](crate::Upkeep::check). The default implementation adds nothing.
    ///
    /// # Errors
    ///
    /// Returns driver errors if the server does not respond.
    async fn check_durability(&self, health: &mut Health) -> Result<()> {
        let _ = health;
        Ok(())
    }

    /// Returns `self` if the store also keeps [checkpoints](Checkpoints), which track in the database which broker
    /// offsets a group has processed.
    ///
    /// Without checkpoints, consumers cannot detect commits lost in a failover or restore. Deduplication records are
    /// then also the only protection against a replay, so they must be kept for as long as the broker can replay their
    /// messages.
    fn checkpoints(&self) -> Option<&dyn Checkpoints> {
        None
    }
}

fn answers_unsupported() -> Error {
    Error::new(ErrorKind::Unsupported, "this store cannot store answers")
}
