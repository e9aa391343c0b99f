//! For authors of stores: the traits to implement, and their types. Applications use [`Inbox`](crate::Inbox) instead.
//!
//! A store needs eight methods. Everything else is optional:
//!
//! | for | implement |
//! | --- | --- |
//! | **required** | [`InboxStore::try_claim`]; [`begin`](Transactions::begin), [`commit`](Transactions::commit) and [`rollback`](Transactions::rollback); [`setup`](Upkeep::setup), [`find`](Upkeep::find), [`forget`](Upkeep::forget) and [`purge`](Upkeep::purge) |
//! | a remote server | [`classify`](Transactions::classify), [`ready`](Transactions::ready), [`longest_wait`](Transactions::longest_wait), [`pool_size`](Transactions::pool_size), [`largest_batch`](Transactions::largest_batch) |
//! | freeing the locks of a frozen client | [`begin_limited`](Transactions::begin_limited), [`keep_open`](Transactions::keep_open) |
//! | handlers that commit by mistake | [`mark_processed`](Transactions::mark_processed) |
//! | the caller's own transactions | [`ClaimIn`], [`EnqueueIn`] |
//! | stored answers | [`write_answer`](InboxStore::write_answer), [`find_answer`](InboxStore::find_answer) |
//! | retries, dead letters, leases, order and the outbox | [`Pending`], returned by [`Transactions::pending`] |
//! | **losing no message** if an enqueue is cancelled | [`unfinished_enqueues`](Transactions::unfinished_enqueues) |
//! | dead letters that block their key | [`can_block_keys`](Pending::can_block_keys), [`block`](Pending::block) |
//! | timers, schedules and cancels | [`can_replace`](Pending::can_replace), [`replace`](Pending::replace) |
//! | restores, replays, pauses and rate limits | [`Checkpoints`], returned by [`InboxStore::checkpoints`] |
//! | records that expire | [`retention`](Transactions::retention), [`keep_records_for`](Upkeep::keep_records_for) |
//! | migrations | [`schema_version`](Upkeep::schema_version), [`setup_with_progress`](Upkeep::setup_with_progress) |
//! | **operators** | [`check`](Upkeep::check), [`groups`](Upkeep::groups), [`count_records`](Upkeep::count_records), [`count_old`](Upkeep::count_old), [`record_ages`](Upkeep::record_ages), and the methods of [`Pending`] that search and repair |
//! | **only speed** | the methods whose names end with `_batch`, [`begin_with_claim`](Transactions::begin_with_claim), [`can_begin_early`](Transactions::can_begin_early), [`commit_and_chain`](Transactions::commit_and_chain), [`enqueue`](Transactions::enqueue), [`listen`](Pending::listen), [`newest_record_age`](Upkeep::newest_record_age), [`visit_pending`](Pending::visit_pending) |

// The traits.
mod checkpoints;
mod pending;
pub(crate) mod upkeep;

// What the traits and their implementations use.
pub(crate) mod blocking;
mod defaults;
mod helpers;
#[doc(hidden)]
pub mod internal;
pub(crate) mod types;

use std::error::Error as StdError;
use std::num::NonZeroUsize;
use std::time::Duration;

use async_trait::async_trait;

pub use self::blocking::blocking;
pub use self::checkpoints::{CheckpointRows, CheckpointSwap, Checkpoints};
pub use self::helpers::blocker::Blocker;
pub use self::helpers::ordering_key::stored_ordering_key;
pub use self::helpers::rollback::try_rollback;
pub use self::helpers::ticks::{duration_to_micros, duration_to_ticks, from_ticks, to_ticks};
pub use self::pending::{Acquired, Pending, Take};
pub use self::types::health::try_tables;
pub use self::types::new_message::EnqueueIn;
pub use self::types::{Due, KeyQueue, PendingChange, ScanPage, Scanned, UnfinishedEnqueues, change_one};
pub use self::upkeep::{PurgeCursor, RecordAges, Upkeep};
use crate::{Claim, ConsumerGroup, Delivery, Enqueued, Error, ErrorKind, Key, Lease, PendingMessage, Result};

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
///    of the claim, by the store's clock and never the consumer's. [`Claim::Duplicate`] reports both, and changes neither.
/// 6. **Commit means stored.** [`Transactions::commit`] returns `Ok` only if the database has stored everything.
/// 7. **Cancel safe.** The caller can drop any future, and then rolls back `tx`. Outside `tx`, nothing may be left half
///    done.
/// 8. **Fresh.** Each call sees every commit that has returned before it, or before its transaction began. So no read goes to
///    a replica that lags.
/// 9. **Real time.** The store's clock shows UTC, within ten minutes of the consumers' clocks, and runs at their speed. A store
///    with any optional capability keeps its times in milliseconds or finer.
///
/// # Wrapping another store
///
/// **Forward every method of every trait, also those with a default.** A wrapper with only the required methods compiles
/// and passes the laws, but gets the defaults in place of the inner store's methods. For example:
///
/// | without | the result is |
/// | --- | --- |
/// | [`retention`](Transactions::retention), [`keep_records_for`](Upkeep::keep_records_for) | Redis ignores the consumer's retention, so records can expire early, and effects repeat |
/// | [`check`](Upkeep::check), [`ready`](Transactions::ready) | unsafe settings of the server count as healthy |
/// | [`classify`](Transactions::classify) | a handler's deadlock counts as its failure, and is not retried as a conflict |
/// | [`pending`](Transactions::pending) | there are no dead letters, leases, ordering keys or outbox |
/// | [`checkpoints`](Self::checkpoints) | lost commits go unnoticed |
///
/// Put `#[deny(clippy::missing_trait_methods)]` on each implementation. Clippy then names the missing methods, also those
/// that a later version adds. In the report of `inbox-conformance`, the same laws must apply as for the inner store.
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
    ///   again may succeed. A lost race is never `Unavailable`, in any method, because consumers then wait for the server.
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
        Err(no_answers())
    }

    /// Returns the answer in the committed record of `key`, or `None` if there is no answer.
    ///
    /// # Errors
    ///
    /// Returns driver errors.
    async fn find_answer(&self, key: &Key) -> Result<Option<Vec<u8>>> {
        let _ = key;
        Err(no_answers())
    }

    /// Returns `self` if the store also keeps [checkpoints](Checkpoints).
    ///
    /// Otherwise, consumers do not notice lost commits, and records must outlive every replay.
    fn checkpoints(&self) -> Option<&dyn Checkpoints> {
        None
    }
}

fn no_answers() -> Error {
    Error::new(ErrorKind::Unsupported, "this store cannot store answers")
}

/// A store that begins and ends transactions itself. [`Inbox::process`](crate::Inbox::process) needs this trait.
#[async_trait]
pub trait Transactions: InboxStore {
    /// Begins a transaction.
    ///
    /// Implementations must be cancel safe: if the future is dropped, the connection must not return to the pool with a
    /// transaction still open.
    ///
    /// # Errors
    ///
    /// Implementations return [`ErrorKind::Busy`] if no connection or lock is available in time, and
    /// [`ErrorKind::Unavailable`] if the database does not answer.
    async fn begin(&self) -> Result<Self::Tx>;

    /// Begins a transaction and, if the database can do both in one round trip, claims a message in it.
    ///
    /// Returns `true` if the claim is [`Claim::New`]. Otherwise, returns a transaction without a claim, and `false`. The
    /// inbox then calls [`try_claim`](InboxStore::try_claim) to find out why.
    ///
    /// The default implementation calls [`begin`](Self::begin) and returns `false`.
    ///
    /// # Errors
    ///
    /// Implementations return the same errors as [`begin`](Self::begin).
    async fn begin_with_claim(&self, group: &ConsumerGroup, delivery: Delivery) -> Result<(Self::Tx, bool)> {
        let _ = (group, delivery);
        Ok((self.begin().await?, false))
    }

    /// Like [`begin`](Self::begin), or [`begin_with_claim`](Self::begin_with_claim) if there is a `claim`. But the server may
    /// roll the transaction back when it has waited for the next request for `idle_limit`. That frees the locks of a client
    /// that is frozen or cut off. The library begins its own transactions, and those of handlers, in this way.
    ///
    /// The time in which the server works on a statement or a commit does not count. A stricter setting of the server stays. A
    /// store that sets the limit must also implement [`keep_open`](Self::keep_open). The default implementation sets none.
    ///
    /// # Errors
    ///
    /// Implementations return the same errors as [`begin`](Self::begin).
    async fn begin_limited(
        &self,
        idle_limit: Duration,
        claim: Option<(&ConsumerGroup, Delivery)>,
    ) -> Result<(Self::Tx, bool)> {
        let _ = idle_limit;
        match claim {
            Some((group, delivery)) => self.begin_with_claim(group, delivery).await,
            None => Ok((self.begin().await?, false)),
        }
    }

    /// Sends a request that changes nothing, so that the [idle limit](Self::begin_limited) of `tx` begins again. A consumer
    /// calls this between the handlers of a slow batch. Must be cancel safe. The default implementation does nothing.
    ///
    /// # Errors
    ///
    /// Returns driver errors. The caller then rolls back `tx`.
    async fn keep_open(&self, tx: &mut Self::Tx) -> Result<()> {
        let _ = tx;
        Ok(())
    }

    /// Commits the transaction. If this method returns `Ok`, the message is acknowledged, so everything must be stored.
    ///
    /// If the future is dropped or the connection breaks, the transaction must be either committed or rolled back as a whole.
    /// So never commit a large one in pieces. Later calls replace a broken connection.
    ///
    /// # Errors
    ///
    /// Implementations return:
    ///
    /// - [`ErrorKind::TransactionEnded`] if a statement in the transaction failed, or if the handler ended the
    ///   transaction with its own `COMMIT` or `ROLLBACK`. Say what is stored with [`Error::with_early_end`].
    /// - [`ErrorKind::Handler`] if the handler's changes violate a deferred constraint of the application's own tables, or
    ///   if it has left an enqueue [unfinished](UnfinishedEnqueues).
    /// - [`ErrorKind::OutcomeUnknown`] if the commit may have succeeded, for example if the connection broke after the
    ///   commit was sent.
    /// - [`ErrorKind::Unavailable`] if the connection broke before that, and [`ErrorKind::Conflict`] after a lost race.
    /// - [`ErrorKind::InvalidInput`] if the transaction is too large for the database.
    ///
    /// After any other error, the transaction must be rolled back.
    async fn commit(&self, tx: Self::Tx) -> Result<()>;

    /// [Commits](Self::commit), and may return the next transaction, begun on the same connection and in the same
    /// request. A consumer calls this while further messages are ready, if the store
    /// [can begin early](Self::can_begin_early).
    ///
    /// The new transaction is like one of [`begin_limited`](Self::begin_limited): it is empty, and has no lock and no
    /// snapshot. Return `None` every few transactions, and whenever others may be waiting for a connection. The default
    /// implementation always does. It is as cancel safe as `commit`.
    ///
    /// # Errors
    ///
    /// Implementations return the errors of [`commit`](Self::commit). A failure that may have come after the commit is
    /// [`ErrorKind::OutcomeUnknown`].
    async fn commit_and_chain(&self, tx: Self::Tx, idle_limit: Duration) -> Result<Option<Self::Tx>> {
        let _ = idle_limit;
        self.commit(tx).await?;
        Ok(None)
    }

    /// Rolls back the transaction, and waits until that is done. Stops a statement that a cancelled handler has left
    /// running, because the claims stay locked until it ends.
    ///
    /// # Errors
    ///
    /// Implementations return:
    ///
    /// - [`ErrorKind::TransactionEnded`] if the handler had already ended the transaction, so that its changes may be
    ///   stored. Say what is stored with [`Error::with_early_end`].
    /// - [`ErrorKind::Conflict`] if the database had already rolled back because of a conflict. The handler's error is
    ///   then only a consequence, and the transaction runs again.
    /// - [`ErrorKind::Unavailable`] if the connection is lost. The transaction then runs again, too.
    /// - Other driver errors. The database then rolls back when the connection is closed.
    async fn rollback(&self, tx: Self::Tx) -> Result<()>;

    /// Notes that these messages are processed, although a handler has [committed](crate::EarlyEnd::Committed) their
    /// transaction. Only the caller knows whose handlers had succeeded.
    ///
    /// Until then, a store may report them as [unfinished](crate::Processed::is_unfinished), or keep those with a lease as
    /// dead letters. The default implementation does nothing.
    ///
    /// # Errors
    ///
    /// Returns driver errors. The call can then be repeated.
    async fn mark_processed(&self, group: &ConsumerGroup, deliveries: &[Delivery]) -> Result<()> {
        let _ = (group, deliveries);
        Ok(())
    }

    /// Makes the statements of a handler in `tx` fail if they are still running after `limit` from now.
    ///
    /// The inbox calls this before a handler. Only a store whose statements block their thread needs it, because a
    /// timeout cannot cancel those. The default implementation does nothing.
    fn limit_statements(&self, tx: &mut Self::Tx, limit: Duration) {
        let _ = (tx, limit);
    }

    /// Checks what a claim that is rolled back does not show: that the data has the current
    /// [schema version](crate::SchemaVersion), and that the database accepts writes.
    ///
    /// [`Inbox::probe`](crate::Inbox::probe) calls this method. The default implementation returns `Ok`.
    ///
    /// # Errors
    ///
    /// Implementations return [`ErrorKind::Schema`] for another version, and [`ErrorKind::Unavailable`] if the database
    /// refuses writes.
    async fn ready(&self) -> Result<()> {
        Ok(())
    }

    /// Returns the kind of a driver error that occurred in one of the handler's statements, or `None` if `error` is not
    /// from this store's driver.
    ///
    /// With this method, a handler is also retried if its own statement fails with a temporary error, such as a
    /// deadlock. The inbox passes each cause of the handler's error. The default implementation returns `None`, which
    /// is fine for a database without temporary errors.
    fn classify(&self, error: &(dyn StdError + 'static)) -> Option<ErrorKind> {
        let _ = error;
        None
    }

    /// Returns whether one cause of an error says that the database has no space left. A consumer then counts no attempt, even
    /// if the inbox's own tables can still be written.
    ///
    /// The default implementation recognizes [`std::io::ErrorKind::StorageFull`].
    fn is_out_of_space(&self, cause: &(dyn StdError + 'static)) -> bool {
        let kind = cause.downcast_ref().map(std::io::Error::kind);
        kind == Some(std::io::ErrorKind::StorageFull)
    }

    /// Returns whether one cause of a handler's error says that the connection of `tx` is *stale*: a migration has outdated
    /// a statement that it has prepared. If so, the store must not use that connection again.
    ///
    /// The inbox calls this before it rolls back. It then runs the transaction again without using an attempt, as often as the
    /// [pool has connections](Self::pool_size), or once if that is unknown. The default implementation returns `false`.
    fn close_if_stale(&self, tx: &mut Self::Tx, cause: &(dyn StdError + 'static)) -> bool {
        let _ = (tx, cause);
        false
    }

    /// Returns how long [`begin`](Self::begin) and claims can wait, for example for a lock. The default is 5 seconds.
    ///
    /// If a call takes ten seconds longer, [`Inbox`](crate::Inbox) assumes that the connection is lost, and runs the
    /// transaction again on another one.
    fn longest_wait(&self) -> Duration {
        Duration::from_secs(5)
    }

    /// Deletes distinct messages that the caller has [taken](Pending::take) and finished outside the store, as a relay
    /// does. Skips those whose lease is lost, keeps all records, and commits before it returns.
    ///
    /// The default implementation [settles](Pending::settle_batch) them in transactions. A store can do less: it may
    /// leave the times of the records as they are, and a crash of its server may bring the messages back.
    ///
    /// # Errors
    ///
    /// Returns driver errors. The call can then be repeated.
    async fn finish_batch(&self, group: &ConsumerGroup, leases: &[Lease]) -> Result<()> {
        let Some(pending) = self.pending() else { return Ok(()) };
        for part in leases.chunks(internal::fitting(self, usize::MAX)) {
            let mut tx = internal::begin_own(self).await?;
            pending.settle_batch(&mut tx, group, part).await?;
            self.commit(tx).await?;
        }
        Ok(())
    }

    /// Returns whether a busy consumer should call [`begin`](Self::begin) while its previous transaction still commits,
    /// which hides the round trips. Return `true` only if `begin` takes no lock and no snapshot. The default is `false`.
    fn can_begin_early(&self) -> bool {
        false
    }

    /// Returns how long records are kept if the store deletes them automatically. `None` means that they are kept until
    /// a purge.
    fn retention(&self) -> Option<Duration> {
        None
    }

    /// Returns the most connections that the store's pool opens. A consumer warns if it has more workers than that. The
    /// default implementation returns `None`, for unknown.
    fn pool_size(&self) -> Option<usize> {
        None
    }

    /// Returns how many messages fit into one transaction, if the database limits its size. The default is `None`.
    ///
    /// Leave room to claim, park, settle and replace each of them, and for a few writes of its handler. Batches, timers and
    /// schedules then use no more, and a [take](Pending::take) need not return more. Methods without a parameter `tx` must still
    /// accept any number of messages, and may commit them in parts.
    ///
    /// A transaction that is too large must fail with [`ErrorKind::InvalidInput`], at its commit or earlier.
    fn largest_batch(&self) -> Option<NonZeroUsize> {
        None
    }

    /// Returns how many transactions can be open at once. The default implementation returns `None`, for unknown.
    #[deprecated(note = "the library no longer calls this method; ask your pool for its size")]
    fn max_transactions(&self) -> Option<NonZeroUsize> {
        None
    }

    /// Returns `self` if the store also keeps [pending messages](Pending).
    ///
    /// Otherwise, consumers return failed messages to the broker and never give them up, and there are no leases.
    fn pending(&self) -> Option<&dyn Pending<Tx = Self::Tx>> {
        None
    }

    /// Claims a waiting message in `tx` and, if it is new, [parks](Pending::park) it.
    ///
    /// The default implementation makes these two calls. Handlers call this method between their own statements, so
    /// override it if their settings can hide the store's tables, or to save round trips. Claim the message's
    /// [`delivery`](PendingMessage::delivery), and answer a duplicate with [`Enqueued::duplicate_of`].
    ///
    /// A caller may ignore an error, or drop the future, and then commit. That commit should fail, or store no record
    /// without its message. The default implementation needs [`unfinished_enqueues`](Self::unfinished_enqueues) for this.
    ///
    /// # Errors
    ///
    /// Implementations return the errors of [`Pending::park`], and [`Error::not_enqueued`] if the message is in flight
    /// or leased. That is no duplicate, because the other side may still fail.
    async fn enqueue(&self, tx: &mut Self::Tx, message: &PendingMessage, delay: Duration) -> Result<Enqueued> {
        types::new_message::claim_and_park(self, tx, message, delay).await
    }

    /// Returns where the inbox notes that an enqueue in `tx` was cancelled, and where the default [`enqueue`](Self::enqueue)
    /// notes that `tx` may have a record without its message. [`commit`](Self::commit) must then
    /// [check](UnfinishedEnqueues::check) it.
    ///
    /// The default implementation returns `None`. Such an enqueue then only logs a warning, and a commit can lose its message.
    fn unfinished_enqueues<'t>(&self, tx: &'t mut Self::Tx) -> Option<&'t mut UnfinishedEnqueues> {
        let _ = tx;
        None
    }

    /// [Enqueues](Self::enqueue) distinct messages of one group, each with its delay. Returns one answer per message.
    ///
    /// Messages with the same ordering key get their positions in this order. A store should lock the ids in ascending order,
    /// so that overlapping batches cannot deadlock. A batch can be empty, or larger than one statement of the database.
    ///
    /// The default implementation enqueues one message at a time.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::PayloadMismatch`] is the answer of its message, and the others are still enqueued. Implementations
    /// return all other errors of [`enqueue`](Self::enqueue) for the whole batch.
    async fn enqueue_batch(
        &self,
        tx: &mut Self::Tx,
        messages: &[(&PendingMessage, Duration)],
    ) -> Result<Vec<Result<Enqueued>>> {
        types::new_message::one_by_one(self, tx, messages).await
    }
}

/// Claims a message inside a transaction of type `T` that the caller began directly through the database driver.
///
/// Implement this trait for the driver's transaction types, and **never for a connection or a pool**. A claim there
/// would be committed before the message is processed. If processing then failed, the message would be lost. Without an
/// implementation, such a call does not compile.
///
/// Every store can claim in its own [`InboxStore::Tx`] without implementing this trait.
#[diagnostic::on_unimplemented(
    message = "`{T}` is not a transaction in which `{Self}` can claim messages",
    label = "not a transaction that this store supports",
    note = "begin a transaction with the database driver, and pass it as `&mut tx`",
    note = "for sqlx 0.9, enable the feature `postgres`, `mysql` or `sqlite-sqlx`; sqlx 0.8 has only `postgres-sqlx-0_8`",
    note = "for any other driver or version, see \"Other drivers\" in the guide (docs/src/other-drivers.md)"
)]
#[async_trait]
pub trait ClaimIn<T: Send>: InboxStore {
    /// Like [`InboxStore::try_claim`], but in the caller's transaction.
    ///
    /// # Errors
    ///
    /// Implementations return the same errors as [`InboxStore::try_claim`].
    async fn claim_in(&self, tx: &mut T, group: &ConsumerGroup, delivery: Delivery) -> Result<Claim>;

    /// Like [`InboxStore::try_claim_batch`], but in the caller's transaction.
    ///
    /// # Errors
    ///
    /// Implementations return the same errors as [`InboxStore::try_claim`].
    async fn claim_batch_in(&self, tx: &mut T, group: &ConsumerGroup, deliveries: &[Delivery]) -> Result<Vec<Claim>> {
        one_by_one(self, tx, group, deliveries).await
    }
}

async fn one_by_one<S: ClaimIn<T> + ?Sized, T: Send>(
    store: &S,
    tx: &mut T,
    group: &ConsumerGroup,
    deliveries: &[Delivery],
) -> Result<Vec<Claim>> {
    let mut claims = Vec::with_capacity(deliveries.len());
    for &delivery in deliveries {
        claims.push(store.claim_in(tx, group, delivery).await?);
    }
    Ok(claims)
}

#[async_trait]
impl<S: InboxStore + ?Sized> ClaimIn<S::Tx> for S {
    async fn claim_in(&self, tx: &mut S::Tx, group: &ConsumerGroup, delivery: Delivery) -> Result<Claim> {
        self.try_claim(tx, group, delivery).await
    }

    async fn claim_batch_in(
        &self,
        tx: &mut S::Tx,
        group: &ConsumerGroup,
        deliveries: &[Delivery],
    ) -> Result<Vec<Claim>> {
        self.try_claim_batch(tx, group, deliveries).await
    }
}
